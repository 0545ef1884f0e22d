"""IAM authentication for Amazon MSK, using the node's AWS credentials."""

import os
import re
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec

SignIn = Callable[[str], tuple[str, float]]
"""librdkafka's OAuth callback, which returns a token and its expiry time in Unix seconds."""

_REGION = re.compile(r"\.kafka(?:-serverless)?\.([a-z0-9-]+)\.amazonaws\.com", re.ASCII)


def make_sign_in(brokers: str) -> SignIn:
    """Returns a librdkafka OAuth callback that generates IAM tokens for Amazon MSK.

    The AWS region is taken from the host names in ``brokers``, or else from ``AWS_REGION``.

    Raises:
        ValueError: The region is unknown, or the MSK signer package isn't installed.
    """
    if find_spec("aws_msk_iam_sasl_signer") is None:
        raise ValueError(
            "perdure.auth=aws-msk needs a package on each node: pip install 'perdure[msk]'"
        )
    match = _REGION.search(brokers)
    region = match[1] if match else os.environ.get("AWS_REGION", "")
    if not region:
        raise ValueError(
            f"the region of {brokers} is unknown: use the names that MSK shows, or set AWS_REGION "
            "on each node"
        )
    return partial(_make_token, region)


def _make_token(region: str, _: str) -> tuple[str, float]:
    from aws_msk_iam_sasl_signer import MSKAuthTokenProvider

    try:
        token, expires_at_ms = MSKAuthTokenProvider.generate_auth_token(region)
    except AttributeError as error:  # the library doesn't handle missing credentials
        raise ValueError(
            "this node has no AWS credentials: give it a role, or set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        ) from error
    return token, expires_at_ms / 1000
