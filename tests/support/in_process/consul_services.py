"""Adds Consul's RPCs to the API of an in-process member."""

from kvstore.extensions.consul.component import ConsulService


def add(api, node):
    ConsulService(node, api.interceptors).register(api.table)
