"""The scripts of the web UI without a browser: vendored files, types, and tests of ``lib/``."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.compatibility.conformance.services import install_packages
from tools.ui_vendoring import CHECKSUM, FOLDER, JOINED, checksum, join

from perdure.admin.ui.bundler import join_modules

HERE = Path(__file__).parent
NODE = Path(sys.executable).parent / "node"


def _run(*command: str) -> None:
    done = subprocess.run([str(NODE), *command], cwd=HERE, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_vendored_file_is_the_pinned_one() -> None:
    assert {path.name: checksum(path) for path in FOLDER.glob("*.js")} == {JOINED: CHECKSUM}


def test_modules_are_joined_with_their_imports(tmp_path: Path) -> None:
    joined = join(
        {
            "preact": "const n=2;function f(){return n}export{f as two,n};",
            "@preact/signals-core": "const n=3;export{n as three};",
            "@preact/signals": 'import{two as t}from"preact";'
            'import{three as c}from"@preact/signals-core";'
            'export{three}from"@preact/signals-core";const n=t()*c;export{n as six};',
            "htm": "export default function(s){return s}",
        }
    )
    script = """
        import { htm, six, three, two } from "./joined.mjs";
        console.log(two(), three, six, htm(7));
    """
    (tmp_path / "joined.mjs").write_text(joined)
    (tmp_path / "test.mjs").write_text(script)
    done = subprocess.run([str(NODE), "test.mjs"], cwd=tmp_path, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("2 3 6 7\n", "")


def test_modules_run_once_in_the_files_that_need_them(tmp_path: Path) -> None:
    joined = join_modules(
        {
            "vendor/libraries.js": "const $one={one:1};\nexport const{one}=$one;\n",
            "app.js": """// Starts.
import { one } from "./vendor/libraries.js";
import { count, next as more } from "./parts/counter.js";
const show = async (load) => (await load()).default(count());
more(one);
show(() => import("./pages/overview.js")).then(() => show(() => import("./pages/second.js")));
""",
            "parts/counter.js": """let counted = 40;
export const count = () => counted;
/** Counts on.
 * @param {number} by */
export function next(by) {
  counted += by;
}
""",
            "parts/later.js": """import { count } from "./counter.js";
import { shared } from "../lib/shared.js";
export const text = `${count()} ${shared} // not a comment`;
""",
            "pages/overview.js": """import { next } from "../parts/counter.js";
import { twice } from "../lib/numbers.js";
export default async function Page(count) {
  next(1);
  console.log(count, twice(4), (await import("../parts/later.js")).text);
}
""",
            "pages/second.js": """import { shared } from "../lib/shared.js";
import { four } from "../lib/own.js";
import { twice } from "../lib/numbers.js";
export default function Page(count) {
  console.log(count, twice(four), shared);
}
""",
            "lib/numbers.js": "export const twice = (number) => number * 2;\n",
            "lib/own.js": "export const four = 4;\n",
            "lib/shared.js": "console.log('once');\nexport const shared = 'S';\n",
        }
    )
    pages = {"pages/overview.js", "pages/second.js"}
    assert set(joined) == {"app.js", "shared.js", "parts/later.js", *pages}
    (tmp_path / "package.json").write_text('{"type": "module"}')
    for path, module in joined.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(module)
    done = subprocess.run([str(NODE), "app.js"], cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr == ""
    assert done.stdout.splitlines() == ["once", "41 8 42 S // not a comment", "42 8 S"]


@pytest.mark.slow
def test_pure_modules() -> None:
    _run("--test", *(str(path) for path in sorted(HERE.glob("lib/*.test.js"))))


@pytest.mark.slow
def test_types() -> None:
    install_packages(HERE)
    _run("node_modules/typescript/bin/tsc", "-p", ".")
