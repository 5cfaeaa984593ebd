"""A peer handler that records its calls, and lets a test wait for them."""

import anyio


class Recorder:
    """Records the events and frames that a transport passes to its node."""

    def __init__(self):
        self.frames = []
        self.ups = []
        self.downs = []
        self.refused = []
        self.refusal = None
        self.on_each = lambda peer: None
        """Called within each `on_frames`."""
        self._changed = anyio.Event()

    def on_frames(self, peer, frames):
        self.on_each(peer)
        if self.refusal is not None:
            raise self.refusal
        self.frames += [(peer, frame) for frame in frames]
        self._note()

    def on_peer_up(self, peer):
        self.ups.append(peer)
        self._note()

    def on_peer_down(self, peer, reason):
        self.downs.append((peer, reason))
        self._note()

    def on_refused(self, address, reason):
        self.refused.append((address, reason))
        self._note()

    async def until(self, condition):
        """Wait until the condition holds; it is checked after each event."""
        while not condition():
            await self._changed.wait()

    async def payloads(self, count):
        """Wait for this many frames; return (peer, payload) of all."""
        await self.until(lambda: len(self.frames) >= count)
        return [(peer, bytes(frame.payload)) for peer, frame in self.frames]

    def _note(self):
        self._changed.set()
        self._changed = anyio.Event()
