"""Lease renewal and expiry on a running member. The leases themselves are in the state machine.

Every renewal is a `Renewal`, and takes the same path:

    LeaseCalls.renew ──► (peer RPC) ──► MemberCore.renew ──► Lessor.renew
    finds the leader                    confirms the leader   moves the deadlines

Single keep-alives join that path in batches (`LeaseCalls.keep_alive`), unless the leader can serve
them immediately (`try_renew`).

- `calls`: the request, and its route to the leader.
- `pending_renewals`: renewals that wait for a permission check, or for a stalled member.
- `lessor`: the leader's deadlines.
- `expirer`: the entries that revoke expired leases, and their pace.
- `stalls`: the leader's delays, by which deadlines are postponed.
- `checkpointer`: the remaining time of idle leases, in the log.
- `countdown`: what is left of those checkpoints, on every member.
"""
