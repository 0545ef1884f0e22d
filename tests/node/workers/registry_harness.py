"""A registry that workers announce their programs to, without a network."""

from msgspec import Raw
from msgspec.structs import replace

from perdure import App, Service
from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.node.registry.edits import Candidate
from perdure.node.registry.manifest import parse_manifest
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM, VERSION
from perdure.node.workers.ownership import Claimant
from perdure.node.workers.registration import Announcement, announce, id_of, uri_of
from perdure.sdk.serving.manifest import CONTENT_TYPE, VERSIONS

FIRST, SECOND = (Caller(f"key/{name}", [make_grant("service")]) for name in ("first", "second"))
LOCAL = Caller("socket/ada", [make_grant("admin")])


def _service(name: str, settings: dict, options: dict) -> Service:
    service = Service(name, elsewhere=True, **settings)

    @service.handler(**options)
    async def who() -> str:
        return name

    return service


class Server:
    """A registry that programs announce themselves to."""

    def __init__(self) -> None:
        self.registry = Registry()
        self.keys = {"first", "second"}

    def connect(
        self,
        caller: Caller,
        version: str,
        services: str = "Mail",
        project: str = "",
        *,
        program: str = "main",
        settings: dict | None = None,
        replaces: bool = False,
        is_beside: bool = False,
        cause: str = "start",
        **options,
    ) -> Deployment:
        app = App(*(_service(name, settings or {}, options) for name in services.split()))
        _, manifest = app.discover(CONTENT_TYPE.format(VERSIONS[-1]), is_streaming=True)
        announcement = Announcement(
            name=program,
            version=version,
            project=project,
            replaces=replaces,
            is_beside=is_beside,
            cause=cause,
            manifest=Raw(manifest),
        )
        uri = uri_of(announcement)
        candidate = Candidate(
            id=id_of(uri),
            uri=uri,
            http_version="HTTP/2.0",
            discovered=parse_manifest(manifest, ""),
            headers={},
            metadata={PROGRAM: program, VERSION: version},
            created_at_ms=len(self.registry.deployments),
            allows_breaking=False,
            overwrites=False,
        )
        claimant = Claimant(caller, self.keys.__contains__)
        outcome = announce(self.registry, announcement, claimant, candidate)
        self.registry = outcome.registry
        return outcome.deployment

    def register_as_0_5_0(self, version: str) -> Deployment:
        known = replace(self.connect(FIRST, version), metadata={PROGRAM: "main", VERSION: version})
        self.registry = replace(self.registry, deployments={known.id: known})
        return known
