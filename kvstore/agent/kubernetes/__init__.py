"""A controller that synchronizes services between Kubernetes and the registry.

    access        locates the API server and its credentials
    api           a minimal API client
    objects       list-and-watch caches
    registering   converts endpoints to instances
    publishing    converts instances to a Service with EndpointSlices
    publisher     reconciles those objects in Kubernetes

Writes to the registry go through `kvstore.agent.importer`, as for Consul and Eureka.
"""
