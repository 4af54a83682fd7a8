apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: notes }
spec: { accessModes: [ReadWriteMany], resources: { requests: { storage: 1Gi } } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: notes }
spec:
  replicas: 2
  strategy: { type: Recreate }
  selector: { matchLabels: { app: notes } }
  template:
    metadata: { labels: { app: notes } }
    spec:
      containers:
        - name: notes
          image: shoal/busybox:1
          # The second pod stops slowly, so that the successor of the first could overtake it.
          command: [sh, -c, "trap 'case $HOSTNAME in *-2) sleep 4; esac; echo stop$V >>/notes/log; exit' TERM; echo start$V >>/notes/log; sleep 1d & wait"]
          env: [{ name: V, value: "1" }]
          volumeMounts: [{ name: notes, mountPath: /notes }]
      volumes: [{ name: notes, persistentVolumeClaim: { claimName: notes } }]
