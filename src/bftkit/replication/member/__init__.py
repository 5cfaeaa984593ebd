"""The I/O-free logic around a replica: peer messages, client requests, reads, backpressure and health.

Start with `member.py`. A node drives its `MemberMachine` with real sockets, threads and files, and the simulator drives
the same class with injected faults. A seed therefore reproduces every delayed or dropped message.
"""
