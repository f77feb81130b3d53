"""The vendor's exchange, read and spoken by a program that was written from the format's description alone.

With the frozen messages of crates/base/types/tests/vectors/exchange.json it opens each, checks who signed it, and sees that
no altered header is taken. With a License Node's URL, an activation code and the vendor's root it enrols as a cluster
does, and reads the entitlement that it gets. Exits with 0 if all is as described, with 1 at the first that is not.
"""

import base64
import hashlib
import json
import os
import sys
import urllib.request

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from pyhpke import AEADId, CipherSuite, KDFId, KEMId
from pyhpke.exceptions import PyHPKEError

HPKE = CipherSuite.new(
    KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.CHACHA20_POLY1305
)
REPORT, REPLY = 1, 2
INFO = {REPORT: b"leasehold exchange v1 request", REPLY: b"leasehold exchange v1 reply"}
TYPE = "application/vnd.leasehold.{}.v1+json"
STEP = 4096


class Broken(Exception):
    """Something is not as described."""


def pair(seed):
    return HPKE.kem.derive_key_pair(seed)


def public(keys):
    return keys.public_key.to_public_bytes()


def head(kind, key):
    return b"LHEX" + bytes([1, kind, 1, 0]) + hashlib.sha256(b"\1" + key).digest()[:8]


def seal(kind, text, key, answers=b""):
    padded = len(text).to_bytes(4, "big") + text
    padded += bytes(-len(padded) % STEP)
    encapsulated, sender = HPKE.create_sender_context(
        HPKE.kem.deserialize_public_key(key), info=INFO[kind]
    )
    return head(kind, key) + encapsulated + sender.seal(padded, aad=head(kind, key) + answers)


def unseal(kind, sealed, keys, answers=b""):
    recipient = HPKE.create_recipient_context(sealed[16:48], keys.private_key, info=INFO[kind])
    padded = recipient.open(sealed[48:], aad=sealed[:16] + answers)
    if sealed[:16] != head(kind, public(keys)) or len(padded) % STEP:
        raise Broken("the head or the length is not as described")
    length = int.from_bytes(padded[:4], "big")
    if any(padded[4 + length :]):
        raise Broken("the rest is not zeros")
    return padded[4 : 4 + length]


def signed_bytes(name, payload):
    kind = TYPE.format(name).encode()
    return b"DSSEv1 %d %s %d %s" % (len(kind), kind, len(payload), payload)


def verify(name, envelope, key):
    """The payload, if that key signed it as such a document."""
    envelope = json.loads(envelope)
    payload = base64.b64decode(envelope["payload"], validate=True)
    if envelope["payloadType"] != TYPE.format(name):
        raise Broken(f"{envelope['payloadType']} is no {name}")
    own = [it for it in envelope["signatures"] if it["keyid"] == hashlib.sha256(key).hexdigest()[:16]]
    if not own:
        raise Broken(f"the {name} is signed by another key")
    signature = base64.b64decode(own[0]["sig"], validate=True)
    Ed25519PublicKey.from_public_bytes(key).verify(signature, signed_bytes(name, payload))
    return payload


def sign(name, payload, key):
    raw = key.public_key().public_bytes_raw()
    signature = base64.b64encode(key.sign(signed_bytes(name, payload))).decode()
    return json.dumps(
        {
            "payloadType": TYPE.format(name),
            "payload": base64.b64encode(payload).decode(),
            "signatures": [{"keyid": hashlib.sha256(raw).hexdigest()[:16], "sig": signature}],
        }
    ).encode()


def check_vectors(path):
    with open(path, encoding="utf-8") as file:
        vectors = json.load(file)
    vendor, cluster = (pair(bytes.fromhex(vectors[name])) for name in ("exchange_seed", "reply_seed"))
    keys = json.loads(verify("keys", vectors["keys"], bytes.fromhex(vectors["root"])))
    if keys["exchange"] != [{"suite": 1, "public": public(vendor).hex()}]:
        raise Broken("the key set names another exchange key")
    for message in vectors["messages"]:
        sealed, answers = base64.b64decode(message["sealed"]), message["answers"]
        kind, opening, name, signer = (
            (REPLY, cluster, "reply", vectors["replier"])
            if answers
            else (REPORT, vendor, "report", vectors["reporter"])
        )
        report = bytes.fromhex(answers or "")
        envelope = unseal(kind, sealed, opening, report)
        if envelope.decode() != message["envelope"]:
            raise Broken("something else was sealed")
        payload = verify(name, envelope, bytes.fromhex(signer))
        if kind == REPORT:
            digest = hashlib.sha256(payload).hexdigest()
        elif json.loads(payload)["report"] != digest or answers != digest:
            raise Broken("the reply names another report")
        for at in range(48):
            altered = bytearray(sealed)
            altered[at] ^= 1
            try:
                unseal(kind, bytes(altered), opening, report)
            except (PyHPKEError, ValueError):
                continue
            raise Broken(f"byte {at} of the head can be altered")
    print(f"{len(vectors['messages'])} frozen messages are as described")


def fetch(url, body=None):
    kind = {"Content-Type": "application/vnd.leasehold.exchange"} if body else {}
    request = urllib.request.Request(url, data=body, headers=kind)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=10) as response:
        return response.read()


def enrol(url, code, root):
    keys = json.loads(verify("keys", fetch(url + "/v1/keys"), root))
    signers = {
        it["use"]: bytes.fromhex(it["public"]) for it in keys["signing"]
    }
    exchange = bytes.fromhex(keys["exchange"][0]["public"])
    identity, reply_keys = Ed25519PrivateKey.generate(), pair(os.urandom(32))
    cluster = os.urandom(16).hex()
    report = {
        "format": 1,
        "cluster": cluster,
        "series": os.urandom(8).hex(),
        "seq": 1,
        "reply_key": public(reply_keys).hex(),
        "identity": identity.public_key().public_bytes_raw().hex(),
        "serial": 0,
        "keys": keys["version"],
        "reads": {"entitlement": 1, "keys": 1},
        "from": None,
        "to": None,
        "nodes": [],
        "usage": [],
        "backup": [],
        "code": code,
    }
    payload = json.dumps(report).encode()
    digest = hashlib.sha256(payload)
    sealed = seal(REPORT, sign("report", payload, identity), exchange)
    answer = fetch(url + "/v1/exchange", sealed)
    envelope = unseal(REPLY, answer, reply_keys, digest.digest())
    reply = json.loads(verify("reply", envelope, signers["reply"]))
    if (reply["verdict"], reply["report"]) != ("accepted", digest.hexdigest()):
        raise Broken(f"the License Node answers {reply}")
    entitlement = json.loads(verify("entitlement", reply["entitlement"], signers["entitlement"]))
    if entitlement["cluster"] != cluster:
        raise Broken(f"the entitlement is for {entitlement['cluster']}")
    print(f"enrolled, with entitlement {entitlement['serial']}")


def main():
    try:
        check_vectors(sys.argv[1])
        if len(sys.argv) > 2:
            url, code, root = sys.argv[2:5]
            with open(root, "rb") as file:
                key = serialization.load_pem_public_key(file.read())
            enrol(url.rstrip("/"), code, key.public_bytes_raw())
    except (Broken, PyHPKEError, InvalidSignature, OSError, KeyError, ValueError) as error:
        sys.exit(f"exchange: {type(error).__name__}: {error}")


main()
