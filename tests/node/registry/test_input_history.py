"""Calls keep the declaration of the input by which they were accepted."""

from msgspec.structs import replace
from tests.node.registry.builders import candidate, offers

from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.edits import make_latest, register, remove_deployment
from perdure.node.registry.input_history import METADATA, note_changes
from perdure.node.registry.model import Registry


def test_each_call_keeps_the_declaration_of_its_time() -> None:
    registry = Registry()

    def deploy(number: int, declared: str, now_ms: int) -> Registry:
        offered = offers("A")
        (service,) = offered.services
        metadata = {METADATA: declared} if declared else {}
        handler = replace(service.handlers["run"], metadata=metadata)
        offered = replace(offered, services=(replace(service, handlers={"run": handler}),))
        changed = register(registry, candidate(number, offered, overwrites=True)).registry
        return note_changes(registry, changed, now_ms)

    def declared_at(*moments_ms: int) -> list[str | None]:
        route = Catalogue(registry, Defaults()).latest("A", "run")
        assert route is not None
        return [route.declared_input(each) for each in moments_ms]

    registry = deploy(1, "", 50)
    assert declared_at(60) == [None], "a handler of another SDK"
    registry = deploy(1, "who:1", 100)
    registry = deploy(1, "who:1", 150)
    registry = deploy(2, "who,language:2", 200)
    assert declared_at(199, 200) == ["who:1", "who,language:2"]
    first, _ = registry.deployments
    registry = note_changes(registry, make_latest(registry, "A", first), 300)
    assert declared_at(199, 200, 300) == ["who:1", "who,language:2", "who:1"]
    registry = note_changes(registry, remove_deployment(registry, first), 400)
    registry = deploy(3, "who:3", 500)
    assert declared_at(199, 299, 399, 500) == ["who:1", "who,language:2", "who:1", "who:3"]
