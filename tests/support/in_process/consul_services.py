"""Adds Consul's RPCs to the API of an in-process member."""

from kvstore.extensions.consul.component import ConsulService


def add(api, node):
    api.context.serve.rpcs(ConsulService(api.context))
