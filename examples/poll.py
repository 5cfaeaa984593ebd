"""A Flask application that calls a cluster from multiple threads.

bftkit testnet new net --application poll:Poll
bftkit up net --detach
flask --app poll run
"""

from functools import cache

from flask import Flask

from bftkit import NotReady, OutcomeUnknown, Overloaded, Rejected, Replicated, Table, command, query
from bftkit.blocking import Client


class Poll(Replicated):
    votes: Table[str, str]
    counts: Table[str, int]

    @command
    def vote(self, voter: str, choice: str) -> None:
        if voter in self.votes:
            raise Rejected(f"{voter} has already voted")
        self.votes[voter] = choice
        self.counts[choice] = self.counts.get(choice, 0) + 1

    @query
    def result(self) -> dict[str, int]:
        return dict(self.counts)


@cache
def cluster() -> Client:
    """Connect on first use, because each worker of a forking server needs its own client."""
    return Client.open("net")


app = Flask(__name__)


@app.post("/<voter>/<choice>")
def vote(voter: str, choice: str) -> str:
    cluster().call(Poll.vote, voter, choice)
    return "thank you"


@app.get("/")
def result() -> dict[str, int]:
    return cluster().call(Poll.result)


def explain(error: Exception) -> tuple[str, int]:
    return str(error), STATUS[type(error)]


STATUS = {Rejected: 409, Overloaded: 503, NotReady: 503, OutcomeUnknown: 504}
for kind in STATUS:
    app.register_error_handler(kind, explain)
