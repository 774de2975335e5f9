"""An error in a subscriber is contained, unless the store has failed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.extensions.zookeeper.tree import Tree
from kvstore.store.storage.errors import StorageError


def test_only_a_store_failure_stops_the_delivery_of_events() -> None:
    machine = SimpleNamespace(settle=Mock(side_effect=[None, StorageError("the disk is full")]))
    tree, later = Tree(SimpleNamespace(revision=1, machine=machine), b"/zookeeper/"), Mock()
    tree.subscribe(Mock(side_effect=[ValueError("a bug"), StorageError("the disk is full")]))
    tree.subscribe(later)
    tree._notify([])
    with pytest.raises(StorageError):
        tree._notify([])
    later.assert_called_once_with([])
