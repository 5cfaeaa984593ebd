from .blocking import BlockingLock as BlockingLock, blocking_pop as blocking_pop
from .counter import Counter as Counter
from .dictionary import Dict as Dict
from .ledger import Account as Account, Ledger as Ledger, Transfer as Transfer
from .lock import Lock as Lock, LockLost as LockLost
from .locks import Lease as Lease, Locks as Locks
from .queue import Job as Job, Queue as Queue, pop as pop
from .store import Store as Store
from .ttl import end_of as end_of
