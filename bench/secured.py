"""``python -m bench.secured``: CPU time of calls with TLS or an API key, relative to plain ones.

One node takes all of them on the same port, over connections that stay open. They take turns, and
each figure is the median of the turns. Handlers without steps leave the rest of the work small. The
exit code is 1 if a ratio is above its target.
"""

import argparse
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from bench.cpu_ratios import PLAIN, compare, measure
from bench.loadgen import Generator, Load
from bench.systems.restate_sdk import Perdure
from perdure.cli.security.private_authority import issue, make_authority
from perdure.core.clock import SystemClock

RATIOS_MAX = {"with TLS": 1.25, "with an API key": 1.03}
LOADS = (("HTTP/1.1", 1), ("HTTP/2.0", 32))


class PerdureTls(Perdure):
    """perdure with a certificate for its ports."""

    @property
    def authority_file(self) -> Path:
        return self.folder / "authority.pem"

    def command(self) -> tuple[list[str], dict[str, str]]:
        now = datetime.fromtimestamp(SystemClock().now_ms() / 1000, UTC)
        authority = make_authority(now)
        made = issue(authority, ["127.0.0.1"], now, days=1)
        certificate, key = self.folder / "certificate.pem", self.folder / "key.pem"
        self.authority_file.write_bytes(authority.certificate)
        certificate.write_bytes(made.certificate)
        key.write_bytes(made.key)
        arguments, environment = super().command()
        environment["PERDURE_TLS__CERTIFICATE_FILE"] = str(certificate)
        environment["PERDURE_TLS__KEY_FILE"] = str(key)
        return arguments, environment


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.secured", description=__doc__)
    parser.add_argument("--calls", type=int, default=500, help="calls of each turn")
    parser.add_argument("--turns", type=int, default=8)
    options = parser.parse_args()
    generator = Generator()
    is_met = True
    with tempfile.TemporaryDirectory(prefix="bench-secured-") as folder:
        system = PerdureTls(Path(folder))
        try:
            system.launch()
            system.prepare()
            secured = {
                "with TLS": {"authority_file": str(system.authority_file)},
                "with an API key": {"api_key": system.create_key("caller")},
            }
            for version, clients in LOADS:
                plain = Load(
                    port=system.port,
                    path="/Bench/steps",
                    body=b"0",
                    requests=options.calls,
                    concurrency=clients,
                    http_version=version,
                    deadline_s=300.0,
                )
                loads = {PLAIN: plain}
                loads |= {name: plain._replace(**changes) for name, changes in secured.items()}
                is_met &= compare(
                    loads,
                    options.turns,
                    lambda _, load: measure(system, load, generator),
                    RATIOS_MAX,
                    f"{version}, {clients} at once, ",
                )
        finally:
            system.stop()
            generator.close()
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
