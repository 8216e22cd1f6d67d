"""TLS, identities, roles and the audit log, on nodes that this part starts."""


def equal(found, expected, what=""):
    assert found == expected, f"{what}: {found}, and not {expected}"
