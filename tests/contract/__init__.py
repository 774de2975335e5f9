"""What every API must do, derived from the extensions' declarations.

`declarations` lists the listeners, routes, RPCs and owned prefixes, and `members` starts members
that serve all of them. `drivers`, `tenants`, `registrants` and `observers` have the only parts that
a new extension adds by hand: how to write and read one record, how to keep one alive, and how to
register and find instances. Each test module starts with the cases that run for every driver or
declaration, and continues with those that need the details of a protocol.
"""
