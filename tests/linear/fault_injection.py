"""Injects one of six kinds of fault into a valid run, to produce a non-linearizable history.

Each injector executes the plan on a faulty store or changes one response. It then verifies a simple
condition, stated in its docstring, which proves that no order explains the responses. If the
condition does not hold, it tries another position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.linear import model
from tests.linear.generate import Plan, Planned, Recorded, execute
from tests.linear.history import Delete, Operation, Outcome, Put, Range, Response, Txn
from tests.linear.models import may_be_stale
from tests.linear.revision_check import writes
from tests.sim.prng import Prng

Injector = Callable[[Plan, Prng], Iterator[Recorded]]


def inject(kind: str, plan: Plan, prng: Prng) -> Recorded:
    """Returns the run with one fault of this kind. Raises LookupError if no position is
    suitable."""
    found = next(INJECTORS[kind](plan, prng), None)
    if found is None:
        raise LookupError(f"cannot inject a {kind} into this run")
    return found


def _ok(op: Operation) -> bool:
    return op.outcome is Outcome.OK


def _writer(op: Operation) -> bool:
    return _ok(op) and writes(op.request, op.response)


def _positions(plan: Plan, prng: Prng, predicate: Callable[[Planned], bool]) -> list[int]:
    """Returns the shuffled positions of matching operations that take effect and get a response."""
    matching = [
        position
        for position, planned in enumerate(plan.order)
        if planned.fate == "done" and planned.op.ret is not None and predicate(planned)
    ]
    return prng.shuffled(matching)


def _of(recorded: Recorded, planned: Planned) -> Operation:
    """Returns the recorded operation for a planned one, identified by client and call time."""
    identity = (planned.op.client, planned.op.call)
    return next(op for op in recorded.history if (op.client, op.call) == identity)


def _is_put(planned: Planned) -> bool:
    return isinstance(planned.op.request, Put)


def _may_write(planned: Planned) -> bool:
    return isinstance(planned.op.request, Put | Delete | Txn)


def stale_read(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Makes a linearizable read return an old state.

    With the old header, this is illegal because a client saw a later revision before the read was
    sent. With the current header, it is illegal because the keys differ at that revision.
    """
    legal = plan.execute()
    states = _states(plan)
    for position in _positions(plan, prng, lambda one: isinstance(one.op.request, Range)):
        op = _of(legal, plan.order[position])
        if not _ok(op) or may_be_stale(op.request) or op.request.revision:
            continue
        now = op.response.revision
        for back in prng.shuffled(range(1, min(now, 6))):
            _, old = model.apply(states[now - back], op.request)
            assert isinstance(old, Response)
            if prng.chance(1, 2):
                if any(_observed_before(one, op, old.revision) for one in legal.history):
                    yield _with_response(legal, op, old)
            elif (old.kvs, old.count) != (op.response.kvs, op.response.count):
                yield _with_response(legal, op, replace(old, revision=now))


def _observed_before(one: Operation, op: Operation, revision: int) -> bool:
    return (
        _ok(one)
        and one.ret is not None
        and one.ret < op.call
        and (one.response.revision > revision)
    )


def _states(plan: Plan) -> dict[int, model.Store]:
    """Returns the last state at each revision of the valid run."""
    states = {1: model.empty()}

    def keep(_: int, store: model.Store) -> model.Store:
        states[store.revision] = store
        return store

    execute(plan.order, after=keep)
    return {revision: store._replace(compacted=-1) for revision, store in states.items()}


def _with_response(recorded: Recorded, op: Operation, response: Response) -> Recorded:
    changed = replace(op, response=response)
    return Recorded([changed if one is op else one for one in recorded.history], recorded.witness)


def lost_write(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Discards an acknowledged write immediately.

    This is illegal because the next write is acknowledged with the same revision.
    """
    for position in _positions(plan, prng, _may_write):
        saved: list[model.Store] = []

        def before(at: int, store: model.Store, position: int = position) -> model.Store:
            if at == position:
                saved.append(store)  # noqa: B023 — used within this turn of the loop
            return store

        def after(at: int, store: model.Store, position: int = position) -> model.Store:
            return saved[-1] if at == position else store  # noqa: B023 — as above

        recorded = execute(plan.order, before, after)
        lost = _of(recorded, plan.order[position])
        if _writer(lost) and any(
            op is not lost and _writer(op) and op.response.revision == lost.response.revision
            for op in recorded.history
        ):
            yield recorded


def double_apply(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Applies a put again a few operations later, as an unsafe retry would.

    This is illegal because no request accounts for the extra revision, and a client saw that
    revision or a later one.
    """
    for position in _positions(plan, prng, _is_put):
        again = position + prng.below(8)
        revisions: list[int] = []

        def after(
            at: int, store: model.Store, position: int = position, again: int = again
        ) -> model.Store:
            if at != again:
                return store
            store, response = model.apply(store, plan.order[position].op.request)
            if isinstance(response, Response):
                revisions.append(response.revision)  # noqa: B023 — used within this turn of the loop
            return store

        recorded = execute(plan.order, after=after)
        if not revisions or not _ok(_of(recorded, plan.order[position])):
            continue
        if any(_ok(op) and op.response.revision >= revisions[0] for op in recorded.history):
            yield recorded


def swapped_order(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Applies a write before another one that returned before it was sent.

    This is illegal because the revision order contradicts real time.
    """
    for later in _positions(plan, prng, _may_write):
        second = plan.order[later].op
        for earlier in range(later - 1, -1, -1):
            planned = plan.order[earlier]
            ret = planned.op.ret
            if (
                not _may_write(planned)
                or planned.fate != "done"
                or ret is None
                or ret >= second.call
            ):
                continue
            order = [*plan.order]
            order.insert(earlier, order.pop(later))
            recorded = execute(order)
            ops = [_of(recorded, plan.order[earlier]), _of(recorded, plan.order[later])]
            if all(map(_writer, ops)) and ops[1].response.revision < ops[0].response.revision:
                yield recorded


def revision_gap(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Skips a revision before a write.

    This is illegal because the write returns a revision whose predecessor no request created.
    """
    for position in _positions(plan, prng, _may_write):

        def before(at: int, store: model.Store, position: int = position) -> model.Store:
            if at != position:
                return store
            return store._replace(head=store.head.then((), store.head.keys))

        recorded = execute(plan.order, before)
        if _writer(_of(recorded, plan.order[position])):
            yield recorded


def phantom(plan: Plan, prng: Prng) -> Iterator[Recorded]:
    """Makes a read return a value that was never written."""
    legal = plan.execute()
    for position in _positions(plan, prng, lambda one: isinstance(one.op.request, Range)):
        op = _of(legal, plan.order[position])
        if _ok(op) and op.response.kvs:
            kvs = list(op.response.kvs)
            index = prng.below(len(kvs))
            kvs[index] = replace(kvs[index], value=b"never written")
            yield _with_response(legal, op, replace(op.response, kvs=tuple(kvs)))


INJECTORS: dict[str, Injector] = {
    "stale read": stale_read,
    "lost write": lost_write,
    "double apply": double_apply,
    "swapped order": swapped_order,
    "revision gap": revision_gap,
    "phantom": phantom,
}
