# A private certificate authority, and the certificate that it signs for all nodes. To use an existing issuer, put it in
# the last issuerRef and remove the other resources.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: perdure-self-signed
  labels: { app.kubernetes.io/name: perdure }
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: perdure-authority
  labels: { app.kubernetes.io/name: perdure }
spec:
  isCA: true
  commonName: perdure authority
  secretName: perdure-authority
  duration: 87600h
  privateKey: { algorithm: ECDSA, size: 256 }
  issuerRef: { name: perdure-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
spec:
  ca: { secretName: perdure-authority }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
spec:
  secretName: perdure-tls
  # The Services' names as seen from the "perdure" namespace and from others, and the name a pod uses for itself.
  dnsNames:
    - perdure
    - perdure.perdure
    - perdure.perdure.svc
    - perdure.perdure.svc.cluster.local
    - perdure-admin
    - perdure-admin.perdure
    - perdure-admin.perdure.svc
    - perdure-admin.perdure.svc.cluster.local
    - perdure-nodes
    - localhost
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { name: perdure }
