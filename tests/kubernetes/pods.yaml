# The init container replaces a sub-path with a link out of the volume.
apiVersion: v1
kind: Pod
metadata: { name: link }
spec:
  restartPolicy: Never
  volumes: [{ name: scratch, emptyDir: {} }]
  initContainers:
    - name: plant
      image: shoal/busybox:1
      command: [sh, -c, "rm -rf /scratch/part; ln -s / /scratch/part"]
      volumeMounts: [{ name: scratch, mountPath: /scratch }]
  containers:
    - name: main
      image: shoal/busybox:1
      command: [ls, /part]
      volumeMounts: [{ name: scratch, mountPath: /part, subPath: part }]
---
apiVersion: v1
kind: Pod
metadata: { name: root }
spec:
  securityContext: { runAsNonRoot: true }
  containers: [{ name: main, image: "shoal/busybox:1", command: [sleep, 1d] }]
---
apiVersion: v1
kind: Pod
metadata: { name: probed }
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{ name: memory, emptyDir: { medium: Memory, sizeLimit: 8Mi } }]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{ matchExpressions: [{ key: example.com/disk, operator: In, values: [ssd, nvme] }] }]
  containers:
    - name: main
      image: shoal/busybox:1
      command: [sh, -c, "until [ -e /sick ]; do sleep 0.5; done; echo deadlock; sleep 1d"]
      livenessProbe: { exec: { command: [test, "!", -e, /sick] }, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 2 }
    - name: slow
      image: shoal/busybox:1
      command: [sleep, 1d]
      volumeMounts: [{ name: memory, mountPath: /memory }]
      readinessProbe: { exec: { command: [test, -e, /ready] }, periodSeconds: 1, timeoutSeconds: 10 }
