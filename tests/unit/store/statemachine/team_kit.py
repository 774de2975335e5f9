"""A state machine with authentication, the feature `TEAMS`, and the teams `pay` and `shop`."""

from __future__ import annotations

import msgpack

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import MEMBER, AuthChange, AuthMethod, CommandKind, Principal
from kvstore.store.statemachine.auth.changes import change_payload
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.statemachine.quotas.commands import count_payload, set_payload
from kvstore.store.statemachine.quotas.table import Limits, Subject, SubjectKind
from tests.unit.store.statemachine.kit import Bench

PAY = Subject(SubjectKind.NAMESPACE, b"pay")


def user(name):
    return Principal(AuthMethod.CERTIFICATE, name)


class TeamBench(Bench):
    """Each team has a user and a role with its name. `job` is a second user of `pay`."""

    def __init__(self, store):
        super().__init__(store)
        self.apply(features_payload(KNOWN, []), CommandKind.FEATURES)
        self.principal = MEMBER
        for name in ("pay", "shop"):
            self.change(AuthChange.ROLE_GRANT_NAMESPACE, [name, name, True])
        for name, role in (("root", "root"), ("pay", "pay"), ("job", "pay"), ("shop", "shop")):
            self.change(AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name=name))
            grant = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=role)
            self.change(AuthChange.USER_GRANT_ROLE, grant)
        self.change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())
        self.principal = user("root")

    def as_user(self, name):
        self.principal = user(name)
        return self

    def as_member(self, payload, kind):
        before, self.principal = self.principal, MEMBER
        result = self.apply(payload, kind)
        self.principal = before
        if result.error is not None:
            raise result.error

    def change(self, change, request):
        is_message = hasattr(request, "SerializeToString")
        encoded = request.SerializeToString() if is_message else msgpack.packb(request)
        self.as_member(change_payload(change, encoded), CommandKind.AUTH_CHANGE)

    def limit(self, subject, *, count=True, **limits):
        values = [limits.get(name) for name in Limits._fields]
        self.as_member(set_payload([(subject, values)]), CommandKind.QUOTAS)
        while count and self.is_counting(subject):
            self.count(subject)

    def is_counting(self, subject):
        usage = self.machine.usage.get(subject)
        return usage is not None and usage.counted_to is not None

    def count(self, subject):
        self.as_member(count_payload(subject), CommandKind.QUOTAS)

    def used(self, subject):
        usage = self.machine.usage[subject]
        return usage.size_bytes, usage.keys, usage.instances

    def grant(self, lease_id):
        return self.apply(rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=60))

    def revoke(self, lease_id):
        return self.apply(rpc_pb2.LeaseRevokeRequest(ID=lease_id))
