"""The API through which an extension reaches the running member.

Start with `context`, whose `ExtensionContext` has the five parts: `store`, `registry`, `access`,
`serve` and `member`. docs/internals/extending.md is the guide.

All operations must be called on the member's event loop, and raise `EtcdError` if the cluster
cannot perform them. The parts keep no state of the member, so each operation costs one extra call.
For the same reason, one that only forwards returns the awaitable instead of being a coroutine.
"""
