"""The rules for deleting objects from a destination, and the code that prunes by them."""
