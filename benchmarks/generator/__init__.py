"""A load generator that sends gRPC calls as prebuilt HTTP/2 frames on raw sockets.

Real clients would use more CPU than the servers under test. Here a request is a few constant byte
strings joined by the stream ID, and a response is parsed only as far as its frame headers and a
cached lookup of its header block. The generator still implements flow control in both directions,
settings, pings and the dynamic header table, and checks every status.

`python -m benchmarks.generator` reads one JSON job from stdin and prints the result. Each run uses
a separate process, so that its CPU time can be measured on its own.
"""
