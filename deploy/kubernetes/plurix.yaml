# Three page servers with persistent volumes, and three stations. The secret plurix-keys must hold
# keys that are valid for the service plurix-page-server and for each of its pods.
# See docs/guide/how-to/deploy.md.
apiVersion: v1
kind: Service
metadata:
  name: plurix-page-server
spec:
  clusterIP: None
  # Page servers must resolve each other to elect a leader, which they need to become ready.
  publishNotReadyAddresses: true
  selector:
    app: plurix-page-server
  ports:
    - name: plurix
      port: 7700
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plurix-page-server
spec:
  # Each pod stores a replica of the heap. The cluster tolerates the loss of any one.
  replicas: 3
  serviceName: plurix-page-server
  # A new cluster waits for all page servers, so they must start in parallel.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: plurix-page-server
  template:
    metadata:
      labels:
        app: plurix-page-server
    spec:
      terminationGracePeriodSeconds: 300
      securityContext:
        runAsUser: 7700
        fsGroup: 7700
        # Otherwise each mount makes the heap's files group-writable, which Plurix refuses.
        fsGroupChangePolicy: OnRootMismatch
      initContainers:
        # Plurix rejects group-readable keys, and fsGroup makes a mounted secret group-readable.
        - name: keys
          image: plurix
          command: [sh, -c, "cp /secret/* /keys/ && chmod 600 /keys/*"]
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: keys, mountPath: /keys }
      containers:
        - name: page-server
          image: plurix
          args:
            - cluster
            - page-server
            - --dir=/heap/heap
            - --listen=0.0.0.0:7700
            - --peers=plurix-page-server-0.plurix-page-server:7700,plurix-page-server-1.plurix-page-server:7700,plurix-page-server-2.plurix-page-server:7700
            - --keys=/keys
            - --durability=durable
            - --metrics=0.0.0.0:9100
            - --metrics-public
          ports:
            - containerPort: 7700
            - containerPort: 9100
          # /healthz succeeds during log replay. /readyz succeeds once a leader is elected.
          livenessProbe:
            httpGet: { path: /healthz, port: 9100 }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: 9100 }
            timeoutSeconds: 5
          volumeMounts:
            - { name: heap, mountPath: /heap }
            - { name: keys, mountPath: /keys }
      volumes:
        - name: secret
          secret: { secretName: plurix-keys }
        - name: keys
          emptyDir: { medium: Memory }
  volumeClaimTemplates:
    - metadata:
        name: heap
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plurix-station
spec:
  replicas: 3
  serviceName: plurix-station
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: plurix-station
  template:
    metadata:
      labels:
        app: plurix-station
    spec:
      securityContext:
        runAsUser: 7700
        fsGroup: 7700
      initContainers:
        - name: keys
          image: plurix
          command: [sh, -c, "cp /secret/* /keys/ && chmod 600 /keys/*"]
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: keys, mountPath: /keys }
      containers:
        - name: station
          image: plurix
          args:
            - cluster
            - station
            - --join=plurix-page-server:7700
            - --keys=/keys
            - --connect-timeout=10min
          volumeMounts:
            - { name: keys, mountPath: /keys }
      volumes:
        - name: secret
          secret: { secretName: plurix-keys }
        - name: keys
          emptyDir: { medium: Memory }
