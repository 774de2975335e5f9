"""The gRPC front end: the services and the HTTP/2 server that hosts them."""
