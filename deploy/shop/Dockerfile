# Adds shop.py to the perdure image, for the README's Kubernetes recipe. The build context is the program's folder.
FROM perdure
COPY shop.py /app/
