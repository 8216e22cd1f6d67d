"""A JWT issuer that serves its public keys (JWKS), a discovery document, and a prepared grant."""

import collections
import http.server
import json
import threading
import time
import urllib.parse

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

NEW_KEY = {
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ES384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ES512": lambda: ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


class Issuer(http.server.ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.keys = {algorithm: (algorithm, new()) for algorithm, new in NEW_KEY.items()}
        self.overrides, self.grant, self.secret, self.requests = {}, {}, "", collections.Counter()
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def token(self, *permissions, kid="ES256", key=None, header=(), **claims):
        """A claim that is None is left out."""
        usual = {"sub": "ann", "aud": "everlog", "iss": self.url, "exp": int(time.time()) + 86_400}
        claims = {name: it for name, it in (usual | claims).items() if it is not None}
        algorithm, own = self.keys[kid]
        return jwt.encode(claims | {"permissions": permissions}, key or own, algorithm, {"kid": kid} | dict(header))


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        keys = [
            jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True) | {"kid": kid}
            for kid, (algorithm, key) in list(self.server.keys.items())
        ]
        url = self.server.url
        endpoints = {"authorization_endpoint": url, "token_endpoint": f"{url}/token", "jwks_uri": f"{url}/keys"}
        self.respond(200, {"keys": keys, "issuer": url} | endpoints | self.server.overrides)

    def do_POST(self):
        """Accepts only `client_secret_post`, which the discovery document does not reveal."""
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        if form.get("client_secret") != self.server.secret:
            return self.respond(401, {"error": "invalid_client"})
        self.respond(200, self.server.grant)

    def respond(self, status, body):
        self.server.requests[self.path] += 1
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass
