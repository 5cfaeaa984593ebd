"""`bftkit keys` (`keys.py`) and `bftkit signer` (`signer.py`). `governed.py` has the steps that only a class needs."""
