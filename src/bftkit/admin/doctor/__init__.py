"""`bftkit doctor`: coded checks of a machine, a node's folder and a running cluster. `examination.py` lists them."""
