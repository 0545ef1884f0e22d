"""Setting a profile function from several threads."""

import subprocess
import sys

# An audit hook can't be removed, so this needs its own process.
PROGRAM = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from perdure.sdk.runtime.profile_function import set_profile

def yield_to_other_threads(event, args):
    if event == "sys.setprofile":
        threading.Event().wait(0.001)

sys.addaudithook(yield_to_other_threads)
with ThreadPoolExecutor(4) as threads:
    print(len(list(threads.map(set_profile, [None] * 20))))
"""


def test_threads_can_set_their_profile_functions_at_the_same_time():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert (result.stdout, result.stderr) == ("20\n", "")
