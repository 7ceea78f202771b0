apiVersion: v1
kind: Service
{{ include "oxetcd.metadata" (list . "") }}
spec:
  selector:
    {{- include "oxetcd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
apiVersion: v1
kind: Service
{{ include "oxetcd.metadata" (list . "-peers") }}
spec:
  clusterIP: None
  # Members must find one another before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "oxetcd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
