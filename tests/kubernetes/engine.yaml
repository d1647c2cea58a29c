# engine.py on every GPU machine, without privileges, with the volumes of deploy/vllm.yaml. It runs on the host's Python.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: engine}
spec:
  selector:
    matchLabels: {app: engine}
  template:
    metadata:
      labels: {app: engine}
    spec:
      nodeSelector: {nvidia.com/gpu.present: "true"}
      terminationGracePeriodSeconds: 1
      containers:
        - name: engine
          image: pause:test
          command: [python3, /share/engine.py, serve]
          env: [{name: URL, value: "https://ultrakv-voters:7800"}]
          securityContext: {runAsUser: 2000, runAsGroup: 2000, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: ultrakv, mountPath: /run/ultrakv/host, readOnly: true}
            - {name: credentials, mountPath: /etc/ultrakv, readOnly: true}
            - {name: usr, mountPath: /usr, readOnly: true}
            - {name: share, mountPath: /share}
      volumes:
        - {name: ultrakv, hostPath: {path: /run/ultrakv, type: DirectoryOrCreate}}
        - name: credentials
          projected:
            sources: [secret: {name: vllm-ultrakv}, configMap: {name: ultrakv-ca}]
        - {name: usr, hostPath: {path: /usr}}
        - {name: share, hostPath: {path: /state/share}}
