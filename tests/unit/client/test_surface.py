"""Tests that both clients have the same names and signatures."""

from __future__ import annotations

import inspect
import subprocess
import sys

import pytest

import kvstore.client
from kvstore.client import (
    AsyncBarrier,
    AsyncClient,
    AsyncCounter,
    AsyncDoubleBarrier,
    AsyncElection,
    AsyncLeadership,
    AsyncLease,
    AsyncLock,
    AsyncLockingQueue,
    AsyncPartitioner,
    AsyncParty,
    AsyncQueue,
    AsyncReadLock,
    AsyncSemaphore,
    AsyncTreeCache,
    AsyncWatch,
    AsyncWriteLock,
    Barrier,
    BoundTxn,
    Client,
    Counter,
    DoubleBarrier,
    Election,
    Leadership,
    Lease,
    Lock,
    LockingQueue,
    Partitioner,
    Party,
    Queue,
    ReadLock,
    Semaphore,
    TreeCache,
    Watch,
    WriteLock,
    aio,
    blocking,
    operations,
)
from kvstore.client.lazy import RECIPES
from kvstore.client.registry import (
    AsyncRegistration,
    AsyncRegistry,
    AsyncRegistryWatch,
    AsyncResolver,
    Registration,
    Registry,
    RegistryWatch,
    Resolver,
)
from kvstore.client.registry import operations as registry_operations


def methods(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("blocking", "awaited"),
    [
        (Client, AsyncClient),
        (Watch, AsyncWatch),
        (Lease, AsyncLease),
        (Lock, AsyncLock),
        (Election, AsyncElection),
        (Leadership, AsyncLeadership),
        (Barrier, AsyncBarrier),
        (Counter, AsyncCounter),
        (DoubleBarrier, AsyncDoubleBarrier),
        (LockingQueue, AsyncLockingQueue),
        (Partitioner, AsyncPartitioner),
        (Party, AsyncParty),
        (Queue, AsyncQueue),
        (ReadLock, AsyncReadLock),
        (Semaphore, AsyncSemaphore),
        (TreeCache, AsyncTreeCache),
        (WriteLock, AsyncWriteLock),
        (Registry, AsyncRegistry),
        (RegistryWatch, AsyncRegistryWatch),
        (Registration, AsyncRegistration),
        (Resolver, AsyncResolver),
    ],
)
def test_same_methods_and_arguments(blocking: type, awaited: type) -> None:
    assert methods(blocking) == methods(awaited)
    for name in methods(blocking):
        one, other = getattr(blocking, name), getattr(awaited, name)
        if callable(one):
            here = inspect.signature(one).parameters.values()
            there = inspect.signature(other).parameters.values()
            assert [(p.name, p.kind, p.default) for p in here] == [
                (p.name, p.kind, p.default) for p in there
            ], name


def test_recipe_methods_have_the_generators_signature_and_docstring() -> None:
    acquire = inspect.signature(Semaphore.holders)
    assert list(acquire.parameters) == ["self"]
    assert acquire.return_annotation == "tuple[Contender, ...]"
    assert LockingQueue.put.__doc__ == AsyncLockingQueue.put.__doc__
    assert str(inspect.signature(AsyncQueue.get)) == (
        "(self, timeout: 'float | None' = None) -> 'bytes | None'"
    )


def test_every_operation_is_a_method() -> None:
    inner = {"authenticate", "move_leader_at"}
    for name in set(operations.__all__) - inner:
        for client in (Client, AsyncClient):
            method = getattr(client, name)
            build = getattr(operations, name)
            assert method.__doc__ == build.__doc__
            parameters = list(inspect.signature(method).parameters)
            assert parameters == ["self", *inspect.signature(build).parameters]


def test_every_registry_operation_is_a_method() -> None:
    for name in registry_operations.__all__:
        build = getattr(registry_operations, name)
        for registry in (Registry, AsyncRegistry):
            method = getattr(registry, name)
            assert method.__doc__ == build.__doc__
            parameters = list(inspect.signature(method).parameters)
            assert parameters == ["self", *inspect.signature(build).parameters]


def test_all_exports_exist_and_are_sorted() -> None:
    for package in (kvstore.client, kvstore.client.registry):
        for name in package.__all__:
            assert hasattr(package, name)
        assert list(package.__all__) == sorted(package.__all__)


def test_lazy_exports_support_star_import_and_dir() -> None:
    scope: dict[str, object] = {}
    exec("from kvstore.client import *", scope)
    assert set(kvstore.client.__all__) <= scope.keys()
    assert set(kvstore.client.__all__) <= set(dir(kvstore.client))
    assert kvstore.client.registry.Registry is Registry
    with pytest.raises(ImportError, match="cannot import name 'Lokc'"):
        exec("from kvstore.client import Lokc")


def test_lazy_recipe_list_is_complete() -> None:
    for kind in (blocking.recipes.Recipes, aio.recipes.AsyncRecipes):
        assert sorted(methods(kind)) == list(RECIPES)


def test_reading_a_key_imports_only_required_modules() -> None:
    code = "import sys; from kvstore.client import Client; Client('a').get; print(*sys.modules)"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True, text=True)
    ours = {each for each in shown.stdout.split() if each.startswith("kvstore.client.")}
    assert "kvstore.client.operations" in ours
    idle = ("aio", "registry", "recipes.", "blocking.watch", "blocking.lease", "snapshots")
    assert not [each for each in ours if each.removeprefix("kvstore.client.").startswith(idle)]


def test_components_can_be_constructed_from_a_client() -> None:
    with Client("localhost") as client:
        assert Election(client, "jobs").name == b"jobs"
        assert TreeCache(client, "a/").prefix == b"a/"
        assert BoundTxn(client).request == client.txn().request
        with pytest.raises(ValueError, match="port"):
            Registry(client).register("payment")


def test_invalid_settings_are_rejected_by_the_constructor() -> None:
    with pytest.raises(ValueError, match="together"):
        Client("localhost", cert=b"pem")
    with pytest.raises(ValueError, match="no endpoint"):
        Client("")
    with pytest.raises(FileNotFoundError):
        Client(ca="/nonexistent/ca.pem")


def test_endpoints_are_shuffled_with_the_supplied_rng() -> None:
    numbers = iter([0.9, 0.1])
    client = Client("a,b", random=lambda: next(numbers))
    assert list(client.endpoints) == ["b", "a"]
    client.set_endpoints("c")
    assert list(client.endpoints) == ["c"]
    assert Client("a,b", shuffle=False).endpoints == ("a", "b")
