"""Plain mutual TLS admits any certificate of one authority, and nobody else."""

import ipaddress

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from harness.cluster import Cluster
from security.test_certificates import AUTHORITY, PEM, Certificate
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest, WorkflowServiceStub


def private_key(certificate):
    return certificate.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def test_any_certificate_of_the_authority(everlog):
    authority, other = (Certificate(name, None, AUTHORITY) for name in ("own", "other"))
    server = Certificate("node", authority, x509.IPAddress(ipaddress.ip_address("127.0.0.1")))

    with Cluster(everlog) as cluster:
        files = {"certificate": server.pem, "key": private_key(server), "authority": authority.pem}
        for name, content in files.items():
            (cluster.directory / name).write_bytes(content)
        tls = ('api.tls.names=["*"]', *(f"api.tls.{name}={name}" for name in files))
        node = cluster.bootstrap("insecure=true", *tls)[0]

        def is_admitted(client):
            identity = (private_key(client), client.pem) if client else ()
            with grpc.secure_channel(node.api, grpc.ssl_channel_credentials(authority.pem, *identity)) as channel:
                request = DescribeNamespaceRequest(namespace="default")
                return WorkflowServiceStub(channel).DescribeNamespace.future(request, timeout=60).exception() is None

        clients = (Certificate("anybody", authority), Certificate("anybody", other), None)
        assert [is_admitted(client) for client in clients] == [True, False, False]
