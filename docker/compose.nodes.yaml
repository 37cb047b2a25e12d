# Add this file to compose.yaml to publish the nodes on this machine, for programs that use the Python client.
#
#   docker compose -f docker/compose.yaml -f docker/compose.nodes.yaml up --detach
#
# These programs need a credential (docs/how-to/install.md).
services:
  n1:
    ports: ["127.0.0.1:${TXSTORE_NODE_PORT_1:-7101}:7101"]
  n2:
    ports: ["127.0.0.1:${TXSTORE_NODE_PORT_2:-7102}:7101"]
  n3:
    ports: ["127.0.0.1:${TXSTORE_NODE_PORT_3:-7103}:7101"]
