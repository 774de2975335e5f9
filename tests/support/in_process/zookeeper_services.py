"""Adds ZooKeeper's RPCs to the API of an in-process member."""

from kvstore.extensions.zookeeper.import_service import ZooKeeperService


def add(api, _node):
    api.context.serve.rpcs(api.parts.add(ZooKeeperService(api.context.store)))
