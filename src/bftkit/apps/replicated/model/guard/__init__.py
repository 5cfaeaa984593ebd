"""Keep ordinary mistakes in a class from splitting or stopping its chain. This is no sandbox for hostile code.

When a class is loaded, its own functions get new code in place, which behaves as before outside a node's calls. Within
a call, that code counts its steps, sees every set in a fixed order, and fails where it would read a clock, randomness
or the environment. Start with `reach.py`.

* `reach.py`: finds the application's own functions, and guards them.
* `ownership.py`: which modules are the application's own.
* `failed_imports.py`: refuses a class whose commands need a lazy import that fails.
* `rewriting.py`: adds the counting and the screening to one function.
* `screening.py`: what a call gets in place of a value that could differ between nodes.
* `log_records.py`: the meter for what runs inside a call of a logger.
* `sources.py`: the functions and objects of Python that do differ.
* `constants.py`: the values that a module has taken from those while it was imported.
* `set_order.py`: the values to which a module has given the order of a set.
* `taints.py`: how Python's operations pass that order on.
* `turns.py`: whether two elements of a set have had the same key, which only the values show.
* `shuffled_keys.py`: the dictionaries among those values.
* `ordered_sets.py`: sets whose order depends only on their elements.
"""
