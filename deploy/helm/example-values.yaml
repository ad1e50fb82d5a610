# Three masters, a node with an SSD on each host, and an engine. deploy/kubernetes/ is rendered from
# these values. They need an etcd, and two secrets:
#   kubectl create secret generic kvstore-token --from-file=token
#   kubectl create secret tls kvstore-tls --cert master.pem --key master.key
token:
  existingSecret: kvstore-token
node:
  dram: 200GiB
  ssd:
    capacity: 1TiB
    disks:
      - hostPath: /mnt/nvme0/kvstore
master:
  replicas: 3
  grpcTlsSecret: kvstore-tls
etcd:
  endpoints: [http://etcd:2379]
  prefix: /kvstore
exampleEngine:
  enabled: true
