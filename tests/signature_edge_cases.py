"""Construct the Ed25519 edge cases of `signature_vectors.json` from the curve equation, without a signature library.

The expected verdicts follow from the rules in `bftkit.signatures`.
"""

from hashlib import sha512
from itertools import count

P = 2**255 - 19
L = 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P) % P
IDENTITY = (0, 1)


def add(one, other):
    (a, b), (c, d) = one, other
    product = D * a * b * c * d % P
    return (a * d + b * c) * pow(1 + product, -1, P) % P, (b * d + a * c) * pow(1 - product, -1, P) % P


def times(scalar, point):
    return add(times(scalar // 2, add(point, point)), point if scalar % 2 else IDENTITY) if scalar else IDENTITY


def point_at(y):
    """Return the point with an even x (RFC 8032 §5.1.3)."""
    square = (y * y - 1) * pow(D * y * y + 1, -1, P) % P
    x = pow(square, (P + 3) // 8, P)
    x = x if x * x % P == square else x * pow(2, (P - 1) // 4, P) % P
    return (P - x if x % 2 else x), y


BASE = point_at(4 * pow(5, -1, P) % P)
TORSION = point_at(0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826)
"""A point of order 8."""


def encode(scalar, torsion, offset=0):
    """Encode [scalar]BASE + [torsion]TORSION. An offset makes the encoding of the identity non-canonical."""
    x, y = add(times(scalar, BASE), times(torsion, TORSION))
    return (y + (x % 2 << 255) + offset).to_bytes(32, "little")


def vector(name, *, a=(1234, 0), r=(5678, 0), error=0, extra_s=0, valid=False):
    """Find a message for which R + [k]A - [S]B = [error]TORSION, so that the cofactored equation always holds."""
    key, commitment = encode(*a), encode(*r)
    for number in count():
        message = f"edge case {number}"
        digest = int.from_bytes(sha512(commitment + key + message.encode()).digest(), "little")
        k = digest % L
        # The second condition exposes a verifier that does not reduce k.
        if (r[1] + k * a[1]) % 8 == error and (digest - k) % 8:
            break
    signature = commitment + ((r[0] + k * a[0]) % L + extra_s).to_bytes(32, "little")
    return {"name": name, "key": key.hex(), "message": message, "signature": signature.hex(), "valid": valid}


def vectors():
    return [
        vector("ordinary signature", valid=True),
        vector("S + L", extra_s=L),
        vector("S + 8L", extra_s=8 * L),
        vector("identity as key", a=(0, 0)),
        vector("small-order key", a=(0, 1)),
        vector("identity as R", r=(0, 0)),
        vector("small-order R", a=(1234, 1), r=(0, 1)),
        vector("non-canonical key", a=(0, 0, P)),
        vector("non-canonical R", r=(0, 0, P)),
        vector("key with negative zero", a=(0, 0, 2**255)),
        vector("R with negative zero", r=(0, 0, 2**255)),
        vector("mixed-order key", a=(1234, 1), valid=True),
        vector("mixed-order key and R", a=(1234, 1), r=(5678, 3), valid=True),
        vector("mixed-order key that needs cofactor 8", a=(1234, 1), error=1),
        *(vector(f"mixed-order R that needs cofactor {8 // n}", r=(5678, n), error=n) for n in (1, 2, 4)),
    ]
