{{- $old := lookup "v1" "Secret" .Release.Namespace "db" }}
apiVersion: v1
kind: Secret
metadata: { name: db }
data:
  password: {{ if $old }}{{ $old.data.password }}{{ else }}{{ randAlphaNum 16 | b64enc }}{{ end }}
---
apiVersion: v1
kind: Service
metadata: { name: db }
spec:
  selector: { app: db }
  ports: [{ port: 5432 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  annotations: { shoal.partition: available, shoal.copies: "2" }
spec:
  serviceName: db
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      containers:
        - name: postgres
          image: postgres:18
          env: [{ name: POSTGRES_PASSWORD_FILE, value: /run/keys/password }]
          readinessProbe: { exec: { command: [pg_isready, -h, 127.0.0.1, -U, postgres] }, periodSeconds: 5, timeoutSeconds: 10 }
          volumeMounts:
            - { name: data, mountPath: /var/lib/postgresql }
            - { name: keys, mountPath: /run/keys }
      volumes: [{ name: keys, secret: { secretName: db } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  annotations: { helm.sh/hook: "post-install,pre-upgrade" }
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: migrate
          image: postgres:18
          command: [psql, -h, db, -U, postgres, -c, "create table if not exists orders (id serial, name text unique)"]
          env: [{ name: PGPASSWORD, valueFrom: { secretKeyRef: { name: db, key: password } } }]
