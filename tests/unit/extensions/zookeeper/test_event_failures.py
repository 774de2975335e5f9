"""An error in the listener is contained, unless the store has failed."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.extensions.zookeeper.tree import Tree
from kvstore.store.storage.errors import StorageError


@pytest.mark.patches
def test_only_a_store_failure_stops_the_delivery_of_events() -> None:
    store = Mock(raise_if_failed=Mock(side_effect=[None, StorageError("the disk is full")]))
    errors = [ValueError("a bug"), StorageError("the disk is full")]
    listener = Mock(nodes_changed=Mock(side_effect=errors))
    tree = Tree(SimpleNamespace(store=store, member=Mock()), b"/zookeeper/", listener)
    tree._notify(listener, [])
    with pytest.raises(StorageError):
        tree._notify(listener, [])
