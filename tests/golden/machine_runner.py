"""Interpreter for the state machine's golden traces: commands followed by their exact output.

A command starts with "> " and continues on lines that start with "| ". The remaining lines up to
the next command are its output, and "#" starts a comment. KVSTORE_GOLDEN=rewrite regenerates the
output. Each file is named after the behavior that it checks.

Commands (KEY, END and VALUE may contain escapes such as \\x00; END "\\0" means all later keys):
  put KEY [VALUE] [lease=N] [prev_kv] [ignore_value] [ignore_lease]
  delete KEY [END] [prev_kv]
  range KEY [END] [rev=N] [limit=N] [sort=TARGET] [order=asc|desc] [keys_only] [count_only]
        [min_mod=N] [max_mod=N] [min_create=N] [max_create=N]
  txn / read_txn, with lines: if KEY[..END] TARGET OP [OPERAND] | then COMMAND | else COMMAND
        (a nested "then txn" indents its lines by two more spaces)
  batch, with one write command per line: all in one store transaction
  compact N [keep] (keeps the hash) | sweep [N] | hash [N] | changes FROM TO | previous KEY REV
  revisions | restart
  grant ID TTL | revoke ID | expire TERM ID... [at=MS] | checkpoint ID TTL | leases | keys ID
  lower TERM ID TTL | enable FEATURE
  term N
  items [at=MS] [if_term=N], with one line per item: keep|new|lease|delete KEY any|absent|REVISION
        [VALUE] [lease=N] [ttl=N] [reason=WORD]: a BATCH command
  journal [FROM] | bounds RECORDS AGE_MS (restarts with these journal limits)
  alarm raise|clear MEMBER nospace|corrupt | alarms | quota_cost COMMAND
  add ID URL.. | learner ID URL.. | promote ID | remove ID | update ID URL..
  attributes ID NAME URL..
  members
  auth enable|disable | user add|delete|password NAME | user grant|revoke NAME ROLE
  role add|delete NAME | role allow NAME read|write|readwrite KEY [END] | role forbid NAME KEY [END]
  token create NAME USER | token revoke NAME | login USER [AUTH_REVISION]
  token_login USER TOKEN | logout SESSION USER EXPIRY_MS NOW_MS
  as USER[@AUTH_REVISION] COMMAND (USER "member" is the member itself) | users
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.statemachine import (
    ABSENT,
    ANY_REVISION,
    PUT,
    ApplyResult,
    BatchAction,
    BatchItem,
    CommandKind,
    ConfContext,
    MemberRecord,
    StateMachineConfig,
    batch_payload,
    cost_bytes,
    expiry_payload,
    member_attributes_payload,
    read_outcomes,
    run,
)
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal
from kvstore.store.statemachine.command import login_payload
from kvstore.store.statemachine.compaction.sweep import keep_hash
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.statemachine.leases import checkpoints_payload
from kvstore.store.storage.store import Store
from raft.types import ConfChange, ConfChangeKind
from tests.support.store_reads import journal_since
from tests.unit.store.statemachine.kit import Bench

__all__ = ("check_file", "scripts")

_TARGETS = {"key": 0, "version": 1, "create": 2, "mod": 3, "value": 4}
_COMPARES = {
    "version": (Compare.VERSION, "version"),
    "create": (Compare.CREATE, "create_revision"),
    "mod": (Compare.MOD, "mod_revision"),
    "value": (Compare.VALUE, "value"),
    "lease": (Compare.LEASE, "lease"),
}
_RESULTS = {"=": 0, ">": 1, "<": 2, "!=": 3}
_FLAGS = frozenset(["prev_kv", "ignore_value", "ignore_lease", "keys_only", "count_only"])
_ALARMS = {"nospace": 1, "corrupt": 2}
_ACTIONS = {
    "keep": BatchAction.PUT_KEEP,
    "new": BatchAction.PUT_NEW_LEASE,
    "lease": BatchAction.PUT_LEASE,
    "delete": BatchAction.DELETE,
}
_PERMISSIONS = {"read": 0, "write": 1, "readwrite": 2}
_EXPECTED = {"any": ANY_REVISION, "absent": ABSENT}


def scripts(directory: Path) -> list[Path]:
    """Returns the trace files in a directory, sorted by path."""
    return sorted(directory.glob("*/*.txt"))


def check_file(path: Path, store: Store) -> None:
    """Runs a trace and compares its output, or rewrites the file if KVSTORE_GOLDEN=rewrite."""
    text = path.read_text()
    actual = "".join(Script(store).play(text))
    if os.environ.get("KVSTORE_GOLDEN") == "rewrite":
        path.write_text(actual)
        return
    assert actual == text, (
        f"{path.name} differs; if the change is intended, run with KVSTORE_GOLDEN=rewrite"
    )


def _bytes(text: str) -> bytes:
    return text.encode().decode("unicode_escape").encode("latin-1")


def _text(data: bytes) -> str:
    return repr(data)[2:-1] if data else "''"


def _pair(kv: KeyValue) -> str:
    lease = f" lease={kv.lease}" if kv.lease else ""
    return (
        f"{_text(kv.key)}={_text(kv.value)} create={kv.create_revision} mod={kv.mod_revision}"
        f" version={kv.version}{lease}"
    )


def _split(words: list[str]) -> tuple[list[str], dict[str, Any]]:
    """Splits words into positional arguments and options."""
    options: dict[str, Any] = {}
    positional = []
    for word in words:
        name, equals, value = word.partition("=")
        if word in _FLAGS:
            options[word] = True
        elif equals and re.fullmatch(r"[a-z_]+", name) and name not in ("",):
            options[name] = value
        else:
            positional.append(word)
    return positional, options


def _request(words: list[str], lines: list[str]) -> Any:
    """Builds the protobuf request for a write or range command."""
    name, *rest = words
    positional, options = _split(rest)
    if name in ("txn", "read_txn"):
        return _txn(lines)
    if name == "put":
        options = {key: int(value) for key, value in options.items()}
        value = _bytes(positional[1]) if len(positional) > 1 else b""
        return PutRequest(key=_bytes(positional[0]), value=value, **options)
    if name == "compact":
        encoded = CompactionRequest(revision=int(positional[0])).SerializeToString()
        return CompactionRequest.FromString(keep_hash(encoded) if "keep" in positional else encoded)
    key = _bytes(positional[0])
    end = _bytes(positional[1]) if len(positional) > 1 else b""
    if name == "delete":
        return DeleteRangeRequest(key=key, range_end=end, **options)
    assert name == "range", f"unknown command {name}"
    renamed: dict[str, Any] = {}
    for option, value in options.items():
        match option:
            case "rev":
                renamed["revision"] = int(value)
            case "sort":
                renamed["sort_target"] = _TARGETS[value]
            case "order":
                renamed["sort_order"] = {"asc": 1, "desc": 2}[value]
            case "limit":
                renamed["limit"] = int(value)
            case "keys_only" | "count_only":
                renamed[option] = True
            case _:
                renamed[f"{option}_revision"] = int(value)
    return RangeRequest(key=key, range_end=end, **renamed)


def _txn(lines: list[str]) -> TxnRequest:
    request = TxnRequest()
    for line, below in _blocks(lines):
        clause, *words = line.split()
        if clause == "if":
            request.compare.append(_compare(words))
            continue
        inner = _request(words, below)
        field = {
            RangeRequest: "request_range",
            PutRequest: "request_put",
            DeleteRangeRequest: "request_delete_range",
            TxnRequest: "request_txn",
        }[type(inner)]
        branch = {"then": request.success, "else": request.failure}[clause]
        branch.append(RequestOp(**{field: inner}))
    return request


def _compare(words: list[str]) -> Compare:
    key, _, end = words[0].partition("..")
    target, field = _COMPARES[words[1]]
    compare = Compare(
        key=_bytes(key), range_end=_bytes(end), target=target, result=_RESULTS[words[2]]
    )
    if len(words) > 3:
        operand: Any = _bytes(words[3]) if field == "value" else int(words[3])
        setattr(compare, field, operand)
    return compare


def _item(words: list[str]) -> BatchItem:
    """Parses one line of an `items` command."""
    (action, key, expected, *value), options = _split(words)
    return BatchItem(
        _bytes(key),
        _EXPECTED[expected] if expected in _EXPECTED else int(expected),
        _ACTIONS[action],
        _bytes(value[0]) if value else b"",
        int(options.get("lease", 0)),
        int(options.get("ttl", 0)),
        options.get("reason", ""),
    )


def _blocks(lines: list[str]) -> Iterator[tuple[str, list[str]]]:
    """Yields each unindented line with the lines nested under it, dedented by two spaces."""
    head: str | None = None
    below: list[str] = []
    for line in lines:
        if line.startswith("  "):
            below.append(line[2:])
            continue
        if head is not None:
            yield head, below
        head, below = line, []
    if head is not None:
        yield head, below


class Script:
    """The interpreter of one trace."""

    def __init__(self, store: Store) -> None:
        self.bench = Bench(store, StateMachineConfig())

    def play(self, text: str) -> Iterator[str]:
        """Yields the lines of the trace with the actual output of each command."""
        lines = text.splitlines()
        at = 0
        while at < len(lines):
            line = lines[at]
            at += 1
            if line.startswith("#") or not line:
                yield line + "\n"
                continue
            if not line.startswith("> "):
                continue
            yield line + "\n"
            below = []
            while at < len(lines) and lines[at].startswith("| "):
                below.append(lines[at][2:])
                yield lines[at] + "\n"
                at += 1
            for out in self._command(line[2:].split(), below):
                yield out + "\n"

    def _command(self, words: list[str], below: list[str]) -> Iterator[str]:
        name, *rest = words
        special: Callable[..., Iterator[str]] | None = getattr(self, f"_do_{name}", None)
        if name == "batch":
            requests = [_request(line.split(), more) for line, more in _blocks(below)]
            results = self.bench.apply_all(requests, max_ops=1)
            for request, result in zip(requests, results, strict=True):
                yield from self._outcome(request, result)
            yield from self._events()
        elif name == "items":
            yield from self._items(rest, below)
        elif name == "as":
            yield from self._do_as(*rest, below=below)
        elif special is not None:
            yield from special(*rest) if name != "read_txn" else special(below)
        elif name == "range":
            yield from self._read(_request(words, below))
        else:
            yield from self._write(_request(words, below))

    def _write(self, request: Any, kind: CommandKind | None = None) -> Iterator[str]:
        result = self.bench.apply(request, kind)
        yield from self._outcome(request, result)
        yield from self._events()

    def _outcome(self, request: Any, result: ApplyResult) -> Iterator[str]:
        if result.error is not None:
            yield f"rev {result.revision} error {result.error.code.name} {result.error.message}"
            return
        yield f"rev {result.revision}"
        yield from _format_response(request, result.body)

    def _events(self) -> Iterator[str]:
        assert self.bench.last is not None
        yield from _changes(self.bench.last.changes)

    def _read(self, request: RangeRequest) -> Iterator[str]:
        try:
            with self.bench.machine.view() as view:
                if view.auth.enabled:
                    view.permit_range(self.bench.principal, request)
                yield from _format_response(request, run(view.range(request)).body)
        except EtcdError as error:
            yield f"error {error.code.name} {error.message}"

    def _do_read_txn(self, below: list[str]) -> Iterator[str]:
        request = _txn(below)
        try:
            with self.bench.machine.view() as view:
                yield from _format_response(request, run(view.read_txn(request)))
        except EtcdError as error:
            yield f"error {error.code.name} {error.message}"

    # History

    def _do_sweep(self, count: str = "500") -> Iterator[str]:
        yield "done" if self.bench.machine.sweep(int(count)) else "more"

    def _do_hash(self, revision: str = "0") -> Iterator[str]:
        try:
            with self.bench.machine.view() as view:
                response = run(view.hash_kv(int(revision)))
        except EtcdError as error:
            yield f"error {error.code.name} {error.message}"
        else:
            yield (
                f"{response.hash:08x} at {response.hash_revision} compact "
                f"{response.compact_revision}"
            )

    def _do_changes(self, start: str, stop: str) -> Iterator[str]:
        with self.bench.machine.view() as view:
            yield from _changes(view.changes(int(start), int(stop)))

    def _do_previous(self, key: str, revision: str) -> Iterator[str]:
        with self.bench.machine.view() as view:
            kv = view.previous(_bytes(key), int(revision))
        yield "none" if kv is None else _pair(KeyValue.FromString(kv))

    def _do_revisions(self) -> Iterator[str]:
        machine = self.bench.machine
        yield f"rev {machine.revision} compact {machine.compact_revision}"
        txn = self.bench.store.read()
        for at, kv in txn.scan("revisions"):
            mark = " deleted" if len(at) > 16 else ""
            position = f"{int.from_bytes(at[:8])}.{int.from_bytes(at[8:16])}"
            yield f"{position} {_text(KeyValue.FromString(kv).key)}{mark}"
        txn.close()

    def _do_restart(self) -> Iterator[str]:
        self.bench.reopen()
        machine = self.bench.machine
        yield f"applied {machine.applied_index} rev {machine.revision}"

    # Leases

    def _do_grant(self, number: str, ttl: str) -> Iterator[str]:
        yield from self._write(LeaseGrantRequest(ID=int(number), TTL=int(ttl)))

    def _do_revoke(self, number: str) -> Iterator[str]:
        yield from self._write(LeaseRevokeRequest(ID=int(number)))

    def _do_expire(self, term: str, *numbers: str) -> Iterator[str]:
        positional, options = _split(list(numbers))
        payload = expiry_payload(
            int(term), [int(number) for number in positional], int(options.get("at", 0))
        )
        yield from self._write(payload, CommandKind.LEASE_EXPIRE)

    # Batches and the journal

    def _items(self, words: list[str], below: list[str]) -> Iterator[str]:
        _, options = _split(words)
        items = [_item(line.split()) for line in below]
        payload = batch_payload(int(options.get("at", 0)), int(options.get("if_term", 0)), items)
        result = self.bench.apply(payload, CommandKind.BATCH)
        yield f"rev {result.revision}" + (f" error {result.error}" if result.error else "")
        if result.error is None:
            for item, outcome in zip(items, read_outcomes(result.body), strict=True):
                verdict = outcome.failure.name.lower() if outcome.failure else "applied"
                yield f"  {_text(item.key)} {verdict} {outcome.revision}"
        yield from self._events()
        batch = self.bench.last
        assert batch is not None
        for kind, numbers in (("revoked", batch.revoked), ("granted", sorted(batch.granted))):
            if numbers:
                yield f"{kind} {' '.join(map(str, numbers))}"

    def _do_journal(self, start: str = "0") -> Iterator[str]:
        with self.bench.machine.view() as view:
            for record in journal_since(view, int(start), 1000):
                op = "put" if record.op == PUT else "delete"
                because = f" because {record.reason}" if record.reason else ""
                yield (
                    f"{record.revision}.{record.sub} at {record.time_ms} {op} {_text(record.key)}"
                    f"={_text(record.value)} {record.cause.name.lower()}{because}"
                )
        yield f"clock {self.bench.machine.clock_ms}"

    def _do_bounds(self, records: str, age_ms: str) -> Iterator[str]:
        self.bench.config = StateMachineConfig(
            journal_max_records=int(records), journal_max_age_ms=int(age_ms)
        )
        self.bench.reopen()
        yield from ()

    def _do_checkpoint(self, number: str, remaining: str) -> Iterator[str]:
        request = LeaseCheckpointRequest()
        request.checkpoints.add(ID=int(number), remaining_TTL=int(remaining))
        yield from self._write(request, CommandKind.LEASE_CHECKPOINT)

    def _do_lower(self, term: str, number: str, remaining: str) -> Iterator[str]:
        payload = checkpoints_payload(int(term), {int(number): int(remaining)})
        yield from self._write(payload, CommandKind.LEADER_CHECKPOINTS)

    def _do_enable(self, feature: str) -> Iterator[str]:
        payload = features_payload({feature: KNOWN[feature]}, list(self.bench.machine.members))
        yield from self._write(payload, CommandKind.FEATURES)

    def _do_leases(self) -> Iterator[str]:
        for lease in sorted(self.bench.machine.leases.values()):
            yield f"lease {lease.id} ttl={lease.ttl_s} remaining={lease.remaining_s}"

    def _do_keys(self, number: str) -> Iterator[str]:
        with self.bench.machine.view() as view:
            keys = run(view.lease_keys(int(number)))
        yield " ".join(map(_text, keys)) or "none"

    def _do_term(self, term: str) -> Iterator[str]:
        self.bench.term = int(term)
        yield from ()

    # Alarms and members

    def _do_alarm(self, action: str, member: str, alarm: str) -> Iterator[str]:
        number = {"raise": 1, "clear": 2}[action]
        request = AlarmRequest(action=number, memberID=int(member), alarm=_ALARMS[alarm])
        yield from self._write(request, CommandKind.ALARM)

    def _do_alarms(self) -> Iterator[str]:
        names = {number: name for name, number in _ALARMS.items()}
        for member, alarm in sorted(self.bench.machine.alarms):
            yield f"member {member} {names[alarm]}"

    def _do_add(self, number: str, *urls: str) -> Iterator[str]:
        yield from self._change(ConfChangeKind.ADD_VOTER, number, urls)

    def _do_learner(self, number: str, *urls: str) -> Iterator[str]:
        yield from self._change(ConfChangeKind.ADD_LEARNER, number, urls)

    def _do_promote(self, number: str) -> Iterator[str]:
        yield from self._change(ConfChangeKind.ADD_VOTER, number, (), promote=True)

    def _do_remove(self, number: str) -> Iterator[str]:
        yield from self._change(ConfChangeKind.REMOVE, number, ())

    def _do_update(self, number: str, *urls: str) -> Iterator[str]:
        yield from self._change(ConfChangeKind.UPDATE, number, urls)

    def _change(
        self, kind: ConfChangeKind, number: str, urls: tuple[str, ...], *, promote: bool = False
    ) -> Iterator[str]:
        member = MemberRecord(int(number), peer_urls=urls)
        context = ConfContext(5, member, promote).encode()
        result = self.bench.apply(ConfChange(kind, int(number), context))
        verdict = "valid" if result.conf_valid else f"refused {result.error}"
        yield f"{verdict}; {self.bench.machine.conf_state()}"

    def _do_attributes(self, number: str, name: str, *urls: str) -> Iterator[str]:
        payload = member_attributes_payload(int(number), name, urls)
        yield from self._write(payload, CommandKind.MEMBER_ATTRIBUTES)

    # Users

    def _do_as(self, principal: str, *words: str, below: list[str] | None = None) -> Iterator[str]:
        name, _, at = principal.partition("@")
        at = at or str(self.bench.machine.auth.revision)
        self.bench.principal = (
            MEMBER if principal == "member" else Principal(AuthMethod.LOGIN, name, int(at))
        )
        yield from self._command(list(words), below or [])
        self.bench.principal = None

    def _auth(self, change: AuthChange, request: Any) -> Iterator[str]:
        if not isinstance(request, bytes):
            request = request.SerializeToString()
        result = self.bench.apply(change_payload(change, request), CommandKind.AUTH_CHANGE)
        auth = self.bench.machine.auth
        error = "" if result.error is None else f" error {result.error.code.name} {result.error}"
        yield f"auth revision {auth.revision} {'on' if auth.enabled else 'off'}{error}"

    def _do_auth(self, action: str) -> Iterator[str]:
        yield from self._auth(AuthChange[action.upper()], rpc_pb2.AuthEnableRequest())

    def _do_user(self, action: str, name: str, role: str = "") -> Iterator[str]:
        hashed = "JDJiJA=="
        change, request = {
            "add": (
                AuthChange.USER_ADD,
                rpc_pb2.AuthUserAddRequest(name=name, hashedPassword=hashed),
            ),
            "delete": (AuthChange.USER_DELETE, rpc_pb2.AuthUserDeleteRequest(name=name)),
            "password": (
                AuthChange.USER_CHANGE_PASSWORD,
                rpc_pb2.AuthUserChangePasswordRequest(name=name, hashedPassword=hashed),
            ),
            "grant": (
                AuthChange.USER_GRANT_ROLE,
                rpc_pb2.AuthUserGrantRoleRequest(user=name, role=role),
            ),
            "revoke": (
                AuthChange.USER_REVOKE_ROLE,
                rpc_pb2.AuthUserRevokeRoleRequest(name=name, role=role),
            ),
        }[action]
        yield from self._auth(change, request)

    def _do_role(self, action: str, name: str, *words: str) -> Iterator[str]:
        if action == "allow":
            request = rpc_pb2.AuthRoleGrantPermissionRequest(name=name)
            request.perm.permType = _PERMISSIONS[words[0]]
            request.perm.key = _bytes(words[1])
            request.perm.range_end = _bytes(words[2]) if len(words) > 2 else b""
            yield from self._auth(AuthChange.ROLE_GRANT_PERMISSION, request)
        elif action == "forbid":
            key, end = _bytes(words[0]), _bytes(words[1]) if len(words) > 1 else b""
            revoked = rpc_pb2.AuthRoleRevokePermissionRequest(role=name, key=key, range_end=end)
            yield from self._auth(AuthChange.ROLE_REVOKE_PERMISSION, revoked)
        elif action == "add":
            yield from self._auth(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name=name))
        else:
            yield from self._auth(AuthChange.ROLE_DELETE, rpc_pb2.AuthRoleDeleteRequest(role=name))

    def _do_token(self, action: str, name: str, user: str = "") -> Iterator[str]:
        if action == "create":
            packed = msgpack.packb([name, user, name.encode().ljust(32)])
            yield from self._auth(AuthChange.TOKEN_CREATE, packed)
        else:
            yield from self._auth(AuthChange.TOKEN_REVOKE, msgpack.packb(name))

    def _do_login(self, name: str, at: str = "") -> Iterator[str]:
        at = at or str(self.bench.machine.auth.revision)
        yield from self._login(CommandKind.LOGIN, name, int(at))

    def _do_token_login(self, name: str, token: str) -> Iterator[str]:
        fingerprint = int.from_bytes(token.encode().ljust(8)[:8])
        yield from self._login(CommandKind.TOKEN_LOGIN, name, fingerprint)

    def _do_logout(self, session: str, name: str, expires_ms: str, now_ms: str) -> Iterator[str]:
        request = msgpack.packb([session, name, int(expires_ms), int(now_ms)])
        yield from self._auth(AuthChange.LOG_OUT, request)

    def _login(self, kind: CommandKind, name: str, at: int) -> Iterator[str]:
        result = self.bench.apply(login_payload(name, b"digest", at), kind)
        assert self.bench.last is not None
        yield f"error {result.error}" if result.error else str(self.bench.last.logins[0])

    def _do_users(self) -> Iterator[str]:
        auth = self.bench.machine.auth
        yield f"auth revision {auth.revision} {'on' if auth.enabled else 'off'}"
        for user in sorted(auth.users.values()):
            yield f"user {user.name} {','.join(user.roles)} since {user.since}"
        for role in sorted(auth.roles.values()):
            yield f"role {role.name}"
            for key, end, kind in role.permissions:
                yield f"  {_text(key)} {_text(end)} {kind}"
        for token in sorted(auth.tokens.values()):
            yield f"token {token.name} of {token.user}"
        for logout in sorted(auth.logouts.values()):
            yield f"logout {logout.session} of {logout.user} until {logout.expires_ms}"

    def _do_members(self) -> Iterator[str]:
        for member in sorted(self.bench.machine.members.values()):
            learner = " learner" if member.is_learner else ""
            urls = ",".join(member.peer_urls), ",".join(member.client_urls)
            yield f"{member.id} name={member.name!r} peer={urls[0]} client={urls[1]}{learner}"
        removed = sorted(self.bench.machine.removed_members)
        yield f"removed {removed}"

    def _do_quota_cost(self, *words: str) -> Iterator[str]:
        request = _request(list(words), [])
        entry = self.bench.entry(request)
        yield f"{cost_bytes(CommandKind(entry.data[0]), request.SerializeToString())} bytes"


def _changes(changes: Any) -> Iterator[str]:
    for change in changes:
        position = f"event {change.revision}.{change.sub}"
        kv = KeyValue.FromString(change.kv)
        if change.kind == PUT:
            created = " created" if change.created else ""
            yield f"{position} put {_pair(kv)}{created}"
        else:
            assert kv.mod_revision == change.revision, "a delete event must carry its revision"
            yield f"{position} delete {_text(kv.key)}"


def _format_response(request: Any, body: bytes) -> Iterator[str]:
    match request:
        case RangeRequest():
            response = RangeResponse.FromString(body)
            more = " more" if response.more else ""
            yield f"count {response.count}{more}"
            yield from (f"  {_pair(kv)}" for kv in response.kvs)
        case PutRequest():
            response = PutResponse.FromString(body)
            if response.HasField("prev_kv"):
                yield f"prev {_pair(response.prev_kv)}"
        case DeleteRangeRequest():
            response = DeleteRangeResponse.FromString(body)
            yield f"deleted {response.deleted}"
            yield from (f"prev {_pair(kv)}" for kv in response.prev_kvs)
        case TxnRequest():
            yield from _format_txn_response(TxnResponse.FromString(body))
        case LeaseGrantRequest():
            response = LeaseGrantResponse.FromString(body)
            yield f"lease {response.ID} ttl={response.TTL}"
        case AlarmRequest():
            for alarm in AlarmResponse.FromString(body).alarms:
                yield f"reported member {alarm.memberID} alarm {alarm.alarm}"
        case _:
            assert not body, f"unexpected response body: {body!r}"


_REQUEST_BY_RESPONSE = {
    "response_range": RangeRequest(),
    "response_put": PutRequest(),
    "response_delete_range": DeleteRangeRequest(),
    "response_txn": TxnRequest(),
}


def _format_txn_response(txn_response: TxnResponse) -> Iterator[str]:
    yield "succeeded" if txn_response.succeeded else "failed"
    for response in txn_response.responses:
        kind = response.WhichOneof("response")
        inner = getattr(response, kind)
        yield f"- {kind.removeprefix('response_')} rev {inner.header.revision}"
        inner.ClearField("header")
        body = inner.SerializeToString()
        yield from (f"  {line}" for line in _format_response(_REQUEST_BY_RESPONSE[kind], body))
