# Enables TLS on the client-facing ports, with a certificate from cert-manager. List this component last, because it
# also patches the others. See docs/tls.md for how to make clients trust the certificate.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificate.yaml
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: perdure }
      spec:
        template:
          spec:
            containers:
              - name: perdure
                env: # patching moves these to the front, and the second refers to the first
                  - name: NAMESPACE
                    valueFrom:
                      fieldRef: { fieldPath: metadata.namespace }
                  - name: PERDURE_INGRESS__ADVERTISED_ADDRESS
                    value: https://perdure.$(NAMESPACE):8080
  - target: { kind: StatefulSet, name: perdure }
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: { name: PERDURE_TLS__CERTIFICATE_FILE, value: /run/tls/tls.crt }
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: { name: PERDURE_TLS__KEY_FILE, value: /run/tls/tls.key }
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: { name: tls, mountPath: /run/tls, readOnly: true }
      - op: add
        path: /spec/template/spec/volumes/-
        value: { name: tls, secret: { secretName: perdure-tls, defaultMode: 0440 } }
  - target: { kind: CronJob, name: perdure-metadata-backup }
    patch: |
      - op: replace
        path: /spec/jobTemplate/spec/template/spec/containers/0/env/0/value
        value: https://perdure-admin:9070
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/env/-
        value: { name: PERDURE_CA_FILE, value: /run/tls/ca.crt }
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/volumeMounts/-
        value: { name: authority, mountPath: /run/tls, readOnly: true }
      - op: add
        path: /spec/jobTemplate/spec/template/spec/volumes/-
        value:
          name: authority
          secret: { secretName: perdure-tls, items: [{ key: ca.crt, path: ca.crt }] }
  - target: { kind: PodMonitor, name: perdure }
    patch: |
      - op: add
        path: /spec/podMetricsEndpoints/0/scheme
        value: https
      - op: add
        path: /spec/podMetricsEndpoints/0/tlsConfig
        value: { serverName: perdure, ca: { secret: { name: perdure-tls, key: ca.crt } } }
