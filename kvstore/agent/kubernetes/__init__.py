"""Keeps the services of a Kubernetes cluster in the registry, and the registry's in Kubernetes.

    access        where the API server is, and how to log in
    api           its calls
    objects       a copy of its objects, which follows them
    registering   endpoints → instances
    publishing    instances → a Service with EndpointSlices
    publisher     makes Kubernetes agree with that

What goes into the registry is written by `kvstore/agent/importer`, as with Consul and Eureka.
"""
