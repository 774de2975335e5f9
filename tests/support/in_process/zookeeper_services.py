"""Adds ZooKeeper's RPCs to the API of an in-process member."""

from kvstore.extensions.zookeeper.import_service import ZooKeeperService


def add(api, node):
    api.parts.add(ZooKeeperService(node, api.interceptors)).register(api.table)
