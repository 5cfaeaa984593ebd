"""Typed state machines: classes whose methods are commands and queries and whose fields are the replicated state.

Start with `replicated.py`. `machine.py` adapts such a class to the runner, and `schema.py` defines how it may evolve.

* `checks.py`: which checks a command has (`machine.py` runs them).
* `hooks.py`: `@end_of_block`, `@on_evidence`, `@genesis`, and `@migration` with its bounds.
* `keys.py`: key types and their sort order.
* `objects.py`, `transaction.py`: shared objects and undeclared attributes in rows.
* `outside_state.py`: refusing state outside the fields; the decimal context.
* `procedures.py`: `@command` and `@query`.
* `schema.py`: compatibility rules between schemas.
"""
