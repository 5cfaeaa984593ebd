"""The part of the bank in `transfer.py` that verifies the rows of other clusters. Any application can use it."""

from typing import Any

from bftkit import NotProved, Rejected, Replicated, RowProof, Table, TrustAnchor, advance_anchor, caller, command, query


class Peers(Replicated):
    administrator: bytes = b""
    anchors: Table[int, TrustAnchor]  # by the index of the other cluster

    @command
    def trust(self, cluster: int, anchor: TrustAnchor) -> None:
        """Set a cluster's anchor. The first caller becomes the administrator, who could forge any row of a peer."""
        if self.administrator not in (b"", caller()):
            raise Rejected("only the administrator may set a trust anchor")
        self.administrator, self.anchors[cluster] = caller(), anchor

    @command
    def advance(self, cluster: int, transition: bytes) -> None:
        """Follow a cluster into its next epoch. Any client may call this, because the transition is signed."""
        try:
            self.anchors[cluster] = advance_anchor(self.anchor(cluster), transition)
        except NotProved:
            raise Rejected("the transition is not valid") from None

    @query
    def anchor(self, cluster: int) -> TrustAnchor:
        if cluster not in self.anchors:
            raise Rejected(f"cluster {cluster} is not trusted")
        return self.anchors[cluster]

    def require_row(self, cluster: int, table: Table[Any, Any], key: object, row: object, proof: bytes) -> None:
        """Raise Rejected unless the proof shows `row` at `key` in a table of a trusted cluster."""
        try:
            decoded = RowProof.decode(proof, table)
            proved = decoded.verify(self.anchor(cluster))
        except NotProved:
            raise Rejected("the proof is not valid, or is outdated") from None
        if (decoded.key, proved) != (key, row):
            raise Rejected("the proof does not show this row")
