"""A JWT issuer that serves its public keys (JWKS)."""

import http.server
import json
import threading
import time

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

NEW_KEY = {
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ES384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


class Issuer(http.server.ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), KeySet)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.keys = {algorithm: (algorithm, new()) for algorithm, new in NEW_KEY.items()}
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def token(self, *permissions, kid="ES256", key=None, **claims):
        """A claim that is None is left out."""
        usual = {"sub": "ann", "aud": "everlog", "iss": self.url, "exp": int(time.time()) + 86_400}
        claims = {name: it for name, it in (usual | claims).items() if it is not None}
        algorithm, own = self.keys[kid]
        return jwt.encode(claims | {"permissions": permissions}, key or own, algorithm, {"kid": kid})


class KeySet(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        keys = [
            jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True) | {"kid": kid}
            for kid, (algorithm, key) in list(self.server.keys.items())
        ]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"keys": keys}).encode())

    def log_message(self, *_):
        pass
