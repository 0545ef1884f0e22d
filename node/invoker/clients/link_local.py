"""Protection against server-side request forgery (SSRF) through link-local addresses.

Cloud providers serve machine credentials at these addresses. Without this protection, a user of the
admin API could make the node fetch those credentials. Addresses are checked after DNS resolution,
and the HTTP client connects only to checked addresses.
"""

from ipaddress import IPv6Address, ip_address

from perdure.web.name_resolution import Resolve, resolve_host

# AWS serves credentials at this address, too, although it isn't link-local.
_AWS_METADATA = IPv6Address("fd00:ec2::254")


def without_link_local(resolve: Resolve = resolve_host) -> Resolve:
    """Wraps a DNS resolver so that it never returns link-local addresses.

    The wrapper raises ``OSError`` if a host has only link-local addresses.
    """

    async def resolve_allowed(host: str, port: int) -> list[str]:
        addresses = await resolve(host, port)
        allowed = [address for address in addresses if not is_link_local(address)]
        if addresses and not allowed:
            raise OSError(
                f"{addresses[0]} is a link-local address, which cloud providers use to serve "
                "credentials. If a service runs there, set invoker.allow-link-local = true"
            )
        return allowed

    return resolve_allowed


def is_link_local(address: str) -> bool:
    """Returns whether an IP address is link-local or is AWS's IPv6 metadata address."""
    parsed = ip_address(address)
    if isinstance(parsed, IPv6Address):
        if parsed.ipv4_mapped is not None:
            return parsed.ipv4_mapped.is_link_local
        return parsed.is_link_local or parsed == _AWS_METADATA
    return parsed.is_link_local
