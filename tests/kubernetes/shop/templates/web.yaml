apiVersion: v1
kind: ConfigMap
metadata: { name: pages }
data:
  orders: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    psql -h db -U postgres -Atc "select string_agg(name, ',' order by id) from orders"
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: LoadBalancer
  selector: { app: web }
  ports: [{ port: 8088, targetPort: 80 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: {{ .Values.replicas }}
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: postgres:18
          command: [httpd, -f, -h, /www]
          env: [{ name: PGPASSWORD, valueFrom: { secretKeyRef: { name: db, key: password } } }]
          readinessProbe: { tcpSocket: { port: 80 }, periodSeconds: 1 }
          volumeMounts: [{ name: pages, mountPath: /www/cgi-bin }]
      volumes: [{ name: pages, configMap: { name: pages, defaultMode: 0755 } }]
