"""A job scheduler: the cluster stores the timetable, and only the elected worker runs the jobs.

bftkit testnet new net --application scheduler:Scheduler
bftkit up net --detach
bftkit call every backup 5
python scheduler.py ann
"""

import sys
from datetime import timedelta

import anyio

from bftkit import Client, ClientError, Rejected, Replicated, Table, command, now, schedule, unschedule
from bftkit.batteries.lock import Lock, LockLost
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Job, Queue, pop

LEASE_S = 3
JOB_S = 5  # a job that is not finished after this time is delivered again


class Scheduler(Replicated):
    locks: Locks
    queue: Queue
    timetable: Table[str, int]  # the number of each job's next timer

    @command
    def every(self, job: str, seconds: int) -> None:
        """Queue a job now and then at a fixed interval, replacing its previous schedule."""
        if seconds < 1:
            raise Rejected("the interval must be at least one second")
        self.cancel(job)
        self.queue.push("jobs", job)
        self.timetable[job] = schedule(now() + timedelta(seconds=seconds), Scheduler.every, job, seconds)

    @command
    def cancel(self, job: str) -> None:
        if job in self.timetable:
            unschedule(self.timetable.pop(job))

    @command
    def finish(self, number: int, token: int) -> None:
        lease = self.locks.lease("leader")
        if lease is None or lease.token != token:
            raise Rejected("this worker is no longer the leader")
        self.queue.ack(number)


async def run(job: Job) -> None:
    """Run a job. This must be idempotent, and must `await` so that losing the lock can cancel it."""
    print(f"job {job.number}: {job.payload}", flush=True)
    await anyio.sleep(0.1)


async def work(name: str) -> None:
    async with Client.open("net") as client:
        while True:
            try:
                async with Lock(client, "leader", ttl=LEASE_S) as lease:
                    print(f"{name} leads with token {lease.token}", flush=True)
                    while True:
                        job = await pop(client, "jobs", ttl=JOB_S)
                        await run(job)
                        await client.call(Scheduler.finish, job.number, lease.token)
            except (LockLost, ClientError) as error:  # includes a stale token or an unreachable cluster
                print(f"{name} steps down: {error}", flush=True)
                await anyio.sleep(1)


if __name__ == "__main__":
    anyio.run(work, sys.argv[1])
