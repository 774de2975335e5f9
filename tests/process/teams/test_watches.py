"""A watch of several services shows those that its user may read, as that changes."""

from __future__ import annotations

import pytest

from kvstore.client import PermissionDeniedError
from kvstore.client.registry import Health, Selection
from kvstore.client.registry.blocking import RegistryWatch
from kvstore.client.registry.results import Update
from tests.process.teams.users import SharedMember, User

pytestmark = [pytest.mark.integration, pytest.mark.process]

ALL = Selection(health=Health.ALL)
PROMPT_S = 4.0
"""Shorter than the interval of progress notifications, which also make a watch check."""


def next_update(watch: RegistryWatch) -> Update:
    while True:
        update = watch.get(PROMPT_S)
        assert update is not None
        if not update.is_progress:
            return update


def snapshot_of(update: Update) -> list[str]:
    assert update.is_snapshot
    return [each.service for each in update.snapshot]


def events_of(update: Update) -> list[tuple[str, str]]:
    return [(each.event, each.instance.service) for each in update.events]


def add_and_remove(member: SharedMember, namespace: str, service: str) -> None:
    words = (service, "-n", namespace)
    member.root.must("service", "register", *words, "--id=2", "--address=127.0.0.8", "--port=80")
    member.root.must("service", "deregister", *words, "2")


def test_a_watch_follows_grants_and_revocations(member: SharedMember) -> None:
    root, user = member.root, member.add_reader("watcher")
    with user.client() as client, client.registry.watch(namespace="*", selection=ALL) as watch:
        first = next_update(watch)
        assert snapshot_of(first) == ["api", "ledger"] and first.is_filtered

        add_and_remove(member, "shop", "cart")
        root.must("role", "grant-service", "watcher", "cart", "-n", "shop")
        granted = next_update(watch)
        assert (snapshot_of(granted), events_of(granted)) == (["api", "ledger", "cart"], [])

        add_and_remove(member, "shop", "stock")
        add_and_remove(member, "shop", "cart")
        assert events_of(next_update(watch)) == [("registered", "cart")]
        assert events_of(next_update(watch)) == [("deregistered", "cart")]

        root.must("role", "revoke-namespace", "watcher", "pay")
        revoked = next_update(watch)
        assert snapshot_of(revoked) == ["cart"]
        assert events_of(revoked) == [("deregistered", "api"), ("deregistered", "ledger")]

        root.must("role", "revoke-service", "watcher", "cart", "-n", "shop")
        with pytest.raises(PermissionDeniedError, match="user 'watcher' lacks read permission"):
            next_update(watch)


def test_a_resumed_watch_gets_a_snapshot_only_after_a_grant(member: SharedMember) -> None:
    user = member.add_reader("resumer")
    with user.client() as client:

        def resume(revision: int) -> Update:
            with client.registry.watch(namespace="*", selection=ALL, after_revision=revision) as it:
                return next_update(it)

        add_and_remove(member, "shop", "stock")
        revision = resume(0).revision
        add_and_remove(member, "shop", "stock")
        add_and_remove(member, "pay", "api")
        resumed = resume(revision)
        assert not resumed.is_snapshot
        assert events_of(resumed) == [("registered", "api"), ("deregistered", "api")]

        member.root.must("user", "grant-role", "resumer", "root")
        promoted = resume(resumed.revision)
        assert len(snapshot_of(promoted)) == 5 and not promoted.is_filtered


def test_a_gap_omits_the_removals_of_unreadable_services(member: SharedMember, pay: User) -> None:
    words = ("stock", "-n", "shop")
    member.root.must("service", "register", *words, "--id=3", "--address=127.0.0.8", "--port=80")
    with pay.client() as client:
        revision = client.registry.list_services().header.revision
        member.root.must("service", "deregister", *words, "3")
        # Such a selection always resumes with a snapshot.
        selection = Selection(health=Health.HEALTHY_OR_ELSE_ALL)
        with client.registry.watch(
            namespace="*", selection=selection, after_revision=revision
        ) as it:
            update = next_update(it)
    assert (snapshot_of(update), events_of(update)) == (["api", "ledger"], [])


def test_a_subscriber_is_hidden_from_other_teams(
    member: SharedMember, pay: User, caller: User
) -> None:
    with pay.client() as client, client.registry.watch(namespace="*", subscriber="pay") as watch:
        revision = next_update(watch).revision
        assert client.registry.ack("pay", "", revision, namespace="*").known
        with caller.client() as other:
            assert not other.registry.ack("pay", "", revision, namespace="*").known
        with member.root.client() as root:
            drained = root.registry.drain("web", "1", wait=5)
    assert drained.acknowledged is not None
    assert (drained.acknowledged.complete, drained.acknowledged.acknowledged) == (True, 0)
