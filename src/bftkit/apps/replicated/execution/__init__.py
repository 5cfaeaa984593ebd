"""Run the commands, timers and hooks of a block, and turn their exceptions into results.

Like `bftkit.core`, this package is pure: its behaviour depends only on the blocks. Start with `user_code.py`.

* `blocks.py`: `block()`, `now()`, `generation()` and `next_number()`.
* `context.py`: `caller()` and `Caller`.
* `lanes.py`: which calls run, and the quotas.
* `error_codes.py`: the library's refusals; `error_classes.py`: an application's subclasses of `Rejected`.
* `first_state.py`: running the `@genesis` methods.
"""
