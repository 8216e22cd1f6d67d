"""Tokens, keys and certificates: valid, expired and forged."""

import hmac
import json
import time
from concurrent.futures import ThreadPoolExecutor

import jwt
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from harness.cluster import until
from jwt.utils import base64url_encode

from . import equal
from .issuer import NEW_KEY
from .site import DENIED

READ = "default:read"


def test_signatures(site):
    for kid, new in NEW_KEY.items():
        equal(site.holder(READ, kid=kid).code(), "Ok", kid)
        equal(site.holder(READ, kid=kid, key=new()).code(), DENIED.code, kid)
        public = site.issuer.keys[kid][1].public_key()
        secret = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        for algorithm in ("none", "HS256", kid):
            header = base64url_encode(json.dumps({"alg": algorithm, "kid": kid}).encode())
            signed = header + b"." + site.token(READ).split(".")[1].encode()
            for signature in (b"", base64url_encode(hmac.digest(secret, signed, "sha256"))):
                equal(site.caller((signed + b"." + signature).decode()).code(), DENIED.code, algorithm)
    key = site.issuer.keys["RS256"][1]
    claims = jwt.decode(site.token(READ), options={"verify_signature": False})
    for algorithm in ("RS384", "RS512", "PS256", "PS384", "PS512"):
        equal(site.caller(jwt.encode(claims, key, algorithm)).code(), "Ok", f"{algorithm} without a key id")


def test_claims(site):
    for wrong in ({"exp": None}, {"aud": None}, {"iss": None}, {"iss": "x"}, {"nbf": 2**33}, {"sub": None}):
        equal(site.holder(READ, **wrong).code(), DENIED.code, wrong)
    for wrong in ({"exp": 1}, {"exp": str(2**33)}, {"nbf": "1"}, {"header": {"crit": ["x"], "x": 1}}):
        equal(site.holder(READ, **wrong).code(), DENIED.code, wrong)
    for aud, code in ((None, "Ok"), ([], "Ok"), ("x", DENIED.code), (7, DENIED.code)):
        equal(site.holder(READ, aud=aud, client_id="everlog").code(), code, aud)
    equal(site.holder(READ, aud=None, client_id="x").code(), DENIED.code)
    equal(site.holder("unknown", READ, aud=["x", "everlog"]).code(), "Ok")
    member = site.holder(realm_access={"roles": ["staff", "support"]})
    equal((member.code(), member.code("SignalWorkflowExecution")), ("Ok", DENIED.code))
    equal(site.holder(realm_access={"roles": [READ]}, groups=["support"]).code(), DENIED.code)


def test_reflection_needs_a_role(site):
    list_services = b"\x3a\x00"
    for version in ("v1", "v1alpha"):
        path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
        equal(site.caller().code(path), DENIED.code, version)
        assert b"WorkflowService" in site.holder(READ).send(path, list_services), version


def test_issuer_changes_its_keys(site):
    site.issuer.keys["next"] = ("ES256", NEW_KEY["ES256"]())
    caller = site.holder(READ, kid="next")
    until(caller.code, "Ok", "the new key")
    del site.issuer.keys["next"]
    until(caller.code, DENIED.code, "the end of the key")


@pytest.mark.own_cluster
def test_keys_are_withdrawn_or_expire(site):
    site.nodes[0].settings.append("auth.jwt.stale_seconds=1")
    site.open(1)
    caller, begun = site.holder(READ), time.monotonic()

    def status(_=None):
        return caller.https(site.nodes[0].http, "GET", "/api/v1/namespaces/default")[0]

    for overrides, expected in (({}, 200), ({"keys": "malformed"}, 503), ({"keys": []}, 403)):
        site.issuer.overrides = overrides
        until(status, expected, overrides)
    with ThreadPoolExecutor(8) as pool:
        equal(set(pool.map(status, range(8))), {403})
    assert site.issuer.requests["/keys"] <= 1 + (time.monotonic() - begun) / 2, "unknown keys share one fetch"


def test_api_keys(site):
    key = site.key("reports", READ)
    caller = site.caller(key)
    equal((caller.code(), caller.code("SignalWorkflowExecution")), ("Ok", DENIED.code))
    equal(site.caller(key[:-8] + "A" * 8).code(), DENIED.code)
    listed = site.everlog("key", "list")
    assert "reports" in listed and key not in listed + site.everlog("audit")
    site.everlog("key", "revoke", "reports")
    until(caller.code, DENIED.code, "the revocation")
    equal((site.caller(site.key("reports", READ)).code(), caller.code()), ("Ok", DENIED.code))
    until(site.caller(site.key("ended", READ, "--days", "0")).code, DENIED.code, "the end of the key")


def test_certificates(site):
    site.everlog("cert", "client", "read", "--dir", "certs/foreign")
    for name, code in (("read", "Ok"), ("olga", DENIED.code), ("foreign/read", "Unavailable")):
        equal(site.caller(certificate=name).code(), code, name)
    equal(site.caller(site.token("other:read"), "read").code(), DENIED.code, "a token counts instead")
    for address in (site.nodes[0].http, site.nodes[0].ui):
        equal(site.caller(certificate="read").https(address, "GET", "/api/v1/namespaces/default")[0], 200)
