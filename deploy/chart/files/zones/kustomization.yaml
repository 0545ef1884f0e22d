# Generated from deploy/kubernetes/components/zones/kustomization.yaml by `make generate`. Do not edit.
# Zones on Kubernetes before 1.35, where pods don't get the zone label of their machine. An init container reads the
# label from the API instead. Only that container has a token.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - access.yaml
patches:
  - target: { kind: StatefulSet, name: perdure }
    patch: |
      - { op: add, path: /spec/template/spec/serviceAccountName, value: perdure }
      - op: add
        path: /spec/template/spec/initContainers
        value:
          - name: zone
            image: perdure:0.14.0
            command:
              - python
              - -c
              - |
                import http.client, json, os, pathlib, ssl, sys
                access, env = pathlib.Path("/run/kubernetes"), os.environ
                api = http.client.HTTPSConnection(
                    env["KUBERNETES_SERVICE_HOST"], int(env["KUBERNETES_SERVICE_PORT"]), timeout=30,
                    context=ssl.create_default_context(cafile=access / "ca.crt"),
                )
                api.request("GET", "/api/v1/nodes/" + env["MACHINE"], headers={
                    "Authorization": "Bearer " + (access / "token").read_text().strip(),
                })
                response = api.getresponse()
                if response.status != 200:
                    sys.exit(f"can't read the zone of {env['MACHINE']}: {response.read().decode()}")
                zone = json.load(response)["metadata"].get("labels", {}).get("topology.kubernetes.io/zone", "")
                print(f"{env['MACHINE']} is in zone {zone}" if zone else f"{env['MACHINE']} has no zone label")
                pathlib.Path("/run/zone/name").write_text(zone)
            env:
              - name: MACHINE
                valueFrom:
                  fieldRef: { fieldPath: spec.nodeName }
            securityContext:
              allowPrivilegeEscalation: false
              capabilities: { drop: [ALL] }
            resources:
              requests: { cpu: 50m, memory: 64Mi }
              limits: { memory: 64Mi }
            volumeMounts:
              - { name: zone, mountPath: /run/zone }
              - { name: kubernetes, mountPath: /run/kubernetes, readOnly: true }
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: { name: PERDURE_CLUSTER__ZONE_FILE, value: /run/zone/name }
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: { name: zone, mountPath: /run/zone, readOnly: true }
      - op: add
        path: /spec/template/spec/volumes/-
        value: { name: zone, emptyDir: {} }
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: kubernetes
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 600 }
              - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
