"""A gRPC server that runs HTTP/2 directly on the event loop, without a task per call.

The package is layered, and each layer depends only on the previous ones. `frames`, `headers` and
`flow` implement framing, HPACK and flow control. `connection` is the sans-I/O HTTP/2 state machine.
`requests` and `responses` handle gRPC headers. `single_request` and `sessions` run the methods in
the table, and `http_stream` carries other requests to the HTTP server. `client_socket` and
`transport` add sockets and timers.
"""
