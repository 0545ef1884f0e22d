"""The manual's nginx settings, in a real nginx."""

import re
import shutil
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode, request
from tests.support.polling import wait_for
from tests.support.ports import free_port

from perdure import Embedded, SendsRefused, Service, SyncClient, TerminalError
from perdure.core.limits import KIB, MIB
from perdure.node.config.values import Address

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
DOCS = Path(__file__).parents[3] / "docs"
# Without HTTPS, browsers don't send Sec-Fetch-Site.
OWN_PAGE = {"host": "ops.example", "origin": "http://ops.example", "user-agent": "Mozilla/5.0"}

pytestmark = [pytest.mark.long, pytest.mark.skipif(not NGINX, reason="nginx isn't installed")]

documents = Service("ProxiedDocuments", elsewhere=True)


@documents.handler
async def measure(text: str) -> int:
    return len(text)


@pytest.fixture(scope="module")
def engine():
    engine = Embedded(None, documents, ingress="127.0.0.1:0")
    with engine:
        yield engine


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    def configure(config):
        address, url = Address("127.0.0.1", port), "http://ops.example/perdure/"
        admin = replace(config.admin, bind_address=address, advertised_address=url)
        return replace(config, admin=admin)

    port = free_port()
    node = RunningNode(tmp_path_factory.mktemp("node"), configure=configure)
    node.start()
    node.admin_url = f"http://127.0.0.1:{port}"
    yield node
    node.stop()


def snippet(page):
    (settings,) = re.findall(r"```nginx\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    return settings


@contextmanager
def nginx(folder, settings, upstream):
    port = free_port()
    settings = re.sub(r"http://127.0.0.1:\d+", upstream.rstrip("/"), settings)
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{each}_temp_path {each};" for each in modules)
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; events {}"
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port}; {settings} }} }}"
    )

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([NGINX, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_for(is_listening)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.mark.parametrize("page", ["calling.md", "python/serving.md"])
def test_site_can_use_its_ingress(node, tmp_path, page):
    with nginx(tmp_path, snippet(page), node.ingress_url) as url:
        assert request(url, "GET", "/restate/health", b"", OWN_PAGE).status == 200


def test_refusal_names_the_missing_header(node, tmp_path):
    settings = re.sub("proxy_set_header.*", "", snippet("calling.md"))
    with nginx(tmp_path, settings, node.ingress_url) as url:
        response = request(url, "GET", "/restate/health", b"", OWN_PAGE)
    assert response.status == 403
    assert "X-Forwarded-For" in repr(response)


@pytest.mark.parametrize(("origin", "status"), [("ops.example", 404), ("other.example", 403)])
def test_only_the_web_ui_can_make_changes(node, tmp_path, origin, status):
    headers = OWN_PAGE | {"origin": f"http://{origin}"}
    with nginx(tmp_path, snippet("ui.md"), node.admin_url) as url:
        assert request(url, "DELETE", "/perdure/perdure/hooks/none", b"", headers).status == status


def test_bulk_sends_fit_the_default_size_limit(engine, tmp_path, caplog):
    sizes = [*[10 * KIB] * 250, MIB - 2, 1, 2]
    settings = snippet("calling.md")
    with nginx(tmp_path, settings, engine.ingress_url) as url, SyncClient(url) as client:
        handles = client.send_many(measure, ["x" * size for size in sizes])
        assert [each.result() for each in handles] == sizes
    assert "one by one" not in caplog.text


def test_lower_size_limit_is_reported_as_the_proxys(engine, tmp_path, caplog):
    settings = f"client_max_body_size 16k; {snippet('calling.md')}"
    with nginx(tmp_path, settings, engine.ingress_url) as url, SyncClient(url) as client:
        handles = client.send_many(measure, ["x" * 10_000] * 3)
        assert [each.result() for each in handles] == [10_000] * 3
    assert caplog.text.count("client_max_body_size") == 1
    assert "rejected it" not in caplog.text


def test_input_over_the_size_limit_is_refused_alone(engine, tmp_path):
    settings = snippet("calling.md")
    with nginx(tmp_path, settings, engine.ingress_url) as url, SyncClient(url) as client:
        with pytest.raises(SendsRefused, match=r"proxy.*client_max_body_size") as caught:
            client.send_many(measure, ["a", "b", "x" * 2 * MIB, "c"])
        with pytest.raises(TerminalError, match=r"proxy.*client_max_body_size"):
            client.call(measure, "x" * 2 * MIB)
    assert {index: error.code for index, error in caught.value.errors.items()} == {2: 413}
    assert caught.value.ids.count(None) == 1
