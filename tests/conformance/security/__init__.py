"""TLS, identities, roles and the audit log, on nodes that this part starts."""

# Cases of the first kind share one node. Each of the others bootstraps a cluster.
ON_ONE_NODE, ON_A_CLUSTER = {}, {}


def case(function, cases=ON_ONE_NODE):
    cases[f"security/{function.__name__}"] = function


def cluster_case(function):
    case(function, ON_A_CLUSTER)


def equal(found, expected, what=""):
    assert found == expected, f"{what}: {found}, and not {expected}"
