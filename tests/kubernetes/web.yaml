apiVersion: v1
kind: ConfigMap
metadata: { name: pages }
data: { index.html: "first page", GREETING: hello }
---
apiVersion: v1
kind: Secret
metadata: { name: keys }
stringData: { password: open-sesame }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 2
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 2
      initContainers:
        - name: prepare
          image: shoal/busybox:1
          command: [sh, -c, "echo prepared | tee /scratch/state"]
          volumeMounts: [{ name: scratch, mountPath: /scratch }]
      containers:
        - name: server
          image: shoal/busybox:1
          command: [sh, -c, "echo $(GREETING) from $POD; exec httpd -f -p 8080 -h /pages"]
          env:
            - { name: GREETING, valueFrom: { configMapKeyRef: { name: pages, key: GREETING } } }
            - { name: PASSWORD, valueFrom: { secretKeyRef: { name: keys, key: password } } }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          ports: [{ name: http, containerPort: 8080 }]
          readinessProbe: { httpGet: { port: http, path: / }, periodSeconds: 1, timeoutSeconds: 10 }
          resources: { requests: { cpu: 10m } }
          volumeMounts:
            - { name: pages, mountPath: /pages }
            - { name: keys, mountPath: /etc/password, subPath: password }
            - { name: scratch, mountPath: /scratch }
        - name: helper
          image: shoal/busybox:1
          command: [sh, -c, "trap exit TERM; echo helping; httpd -p 127.0.0.1:9090 -h /scratch; sleep 1d & wait"]
          volumeMounts: [{ name: scratch, mountPath: /scratch }]
      volumes:
        - { name: pages, configMap: { name: pages } }
        - { name: keys, secret: { secretName: keys } }
        - { name: scratch, emptyDir: {} }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: NodePort
  selector: { app: web }
  ports: [{ name: http, port: 80, targetPort: http, nodePort: 30080 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec:
  rules:
    - host: web.example.com
      http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: web, port: { name: http } } } }] }
