"""Certificates of other authorities than `everlog cert`: their algorithms and their name constraints."""

import datetime
import ipaddress
import itertools
import ssl
import subprocess

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import DNSName, RFC822Name
from cryptography.x509 import UniformResourceIdentifier as Uri

from . import equal

PEM = serialization.Encoding.PEM
AUTHORITY = x509.BasicConstraints(True, None)
CURVES = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)


class Certificate:
    def __init__(self, name, issuer, *extensions, curve=ec.SECP256R1, digest=hashes.SHA256):
        self.key = ec.generate_private_key(curve())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        now, day, signer = datetime.datetime.now(datetime.UTC), datetime.timedelta(1), issuer or self
        builder = x509.CertificateBuilder(
            signer.name, self.name, self.key.public_key(), x509.random_serial_number(), now - day, now + day
        )
        for it in extensions:
            is_name = isinstance(it, x509.GeneralName)
            builder = builder.add_extension(x509.SubjectAlternativeName([it]) if is_name else it, not is_name)
        self.pem = builder.sign(signer.key, digest()).public_bytes(PEM)
        self.chain = self.pem + issuer.chain if issuer else b""

    def save(self, site, name, form=serialization.PrivateFormat.PKCS8):
        key = self.key.private_bytes(PEM, form, serialization.NoEncryption())
        for path, content in zip(site.files(name), (self.chain, key)):
            (site.directory / path).write_bytes(content)
        return name


def trust(site, *roots):
    with open(site.ca, "ab") as file:
        file.writelines(it.pem for it in roots)


def may_read(site, certificate, version=ssl.TLSVersion.TLSv1_3):
    caller = site.caller(certificate=certificate.save(site, "tried"))
    caller.context.maximum_version = version
    caller.context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    try:
        return caller.https(site.nodes[0].http, "GET", "/api/v1/namespaces/default")[0] == 200
    except OSError:
        return False


@pytest.mark.own_cluster
def test_certificate_algorithms(site):
    node, roots = site.nodes[0], {curve: Certificate(curve.name, None, AUTHORITY, curve=curve) for curve in CURVES}
    trust(site, *roots.values())
    site.open(1)
    for curve, digest in itertools.product(CURVES, (hashes.SHA256, hashes.SHA384, hashes.SHA512)):
        forger = Certificate(curve.name, None, AUTHORITY, curve=curve)
        found = [may_read(site, Certificate("read", it, digest=digest)) for it in (roots[curve], forger)]
        equal(found, [True, False], f"{curve.name} with {digest.name}")

    root, address = roots[ec.SECP256R1], x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    node.settings += ["api.tls.certificate=certs/large.pem", "api.tls.key=certs/large.key"]
    for form, version in (
        (serialization.PrivateFormat.PKCS8, ssl.TLSVersion.TLSv1_3),
        (serialization.PrivateFormat.TraditionalOpenSSL, ssl.TLSVersion.TLSv1_2),
    ):
        Certificate("server", root, address, curve=ec.SECP521R1).save(site, "large", form)
        node.kill()
        node.start()
        node.until_ready()
        assert may_read(site, Certificate("read", root, curve=ec.SECP521R1), version), version


@pytest.mark.own_cluster
def test_name_constraints(site):
    only_team = x509.NameConstraints([DNSName("team.example")], [DNSName("boss.team.example")])
    company, partner = Certificate("company", None, AUTHORITY), Certificate("partner", None, AUTHORITY, only_team)
    team = Certificate("team", company, AUTHORITY, only_team)
    inside = ("a.team.example", "spiffe://team.example/a", "a@team.example")
    outside = ("read", "myteam.example", "boss.team.example", "spiffe://other/a.team.example", "team.example@other")
    roles = ",".join(f"'{name}'=['default:read']" for name in inside + outside)
    site.nodes[0].settings.append(f"auth.certificates={{{roles}}}")
    trust(site, company, partner)
    site.open(1)
    for issuer, name in itertools.product((company, team, partner), inside + outside):
        for certificate in (Certificate(name, issuer), Certificate("x", issuer, Uri(name))):
            equal(may_read(site, certificate), issuer is company or name in inside, f"{name} of {issuer.name}")

    def is_peer(certificate):
        certificate.save(site, "olga")
        return subprocess.run([site.binary, "key", "list"], env=site.env, capture_output=True).returncode == 0

    Certificate("x", company, DNSName("everlog-peer")).save(site, "olga")
    site.everlog("key", "list")
    assert not is_peer(Certificate("everlog-peer", team, DNSName("a.team.example")))
    assert not is_peer(Certificate("everlog-peer", company, RFC822Name("everlog-peer")))
