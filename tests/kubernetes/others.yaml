apiVersion: v1
kind: Service
metadata: { name: store }
spec:
  clusterIP: None
  selector: { app: store }
  ports: [{ name: data, port: 7000 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: store }
spec:
  serviceName: store
  replicas: 2
  selector: { matchLabels: { app: store } }
  template:
    metadata: { labels: { app: store } }
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: { runAsUser: 1001, fsGroup: 2002 }
      containers:
        - name: store
          image: shoal/busybox:1
          command: [sh, -c, "hostname >>/data/starts; exec httpd -f -p 7000 -h /data"]
          volumeMounts: [{ name: data, mountPath: /data, subPath: files }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: agent }
spec:
  selector: { matchLabels: { app: agent } }
  template:
    metadata: { labels: { app: agent } }
    spec:
      hostPID: true
      terminationGracePeriodSeconds: 1
      containers: [{ name: agent, image: "shoal/busybox:1", command: [sleep, 1d] }]
---
apiVersion: batch/v1
kind: Job
metadata: { name: count }
spec:
  completions: 2
  template:
    spec:
      restartPolicy: Never
      containers: [{ name: count, image: "shoal/busybox:1", command: [echo, counted] }]
---
apiVersion: batch/v1
kind: CronJob
metadata: { name: report }
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: OnFailure
          containers: [{ name: report, image: "shoal/busybox:1", command: [echo, reported] }]
