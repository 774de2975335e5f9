"""A small gRPC client for commands that send one request, because importing grpcio takes longer
than the rest of such a command. Start reading at `client`."""
