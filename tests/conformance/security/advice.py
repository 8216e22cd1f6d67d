"""The advice that commands give to an operator who has omitted a step."""

from harness.cluster import until

from . import case, cluster_case

CREATE_KEY = ("key", "create", "ci", "--role", "default:read")


def until_advised(site, advice, *options):
    until(lambda: advice in site.run(site.binary, *CREATE_KEY, *options, code=1), True, f"the advice `{advice}`")


@cluster_case
def cluster_is_not_formed(site):
    node = site.nodes[0]
    node.settings += ["node_id=1", f"peers=[{{id=1,peer='{node.peer}',api='{node.api}'}}]", "bootstrap_expect=0"]
    node.secure()
    node.start()
    until_advised(site, "everlog cluster init")


@case
def certificate_is_not_an_operators(site):
    certificate, key, _ = site.files("write")
    until_advised(site, "everlog cert operator", "--tls-cert", certificate, "--tls-key", key)
