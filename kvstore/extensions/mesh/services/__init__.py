"""The gRPC services of the mesh and the gateway, and what they share with the xDS server."""
