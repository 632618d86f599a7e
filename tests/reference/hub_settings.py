"""What huggingface_hub takes the variables of the environment for.

    python tests/reference/hub_settings.py interpreter/hub/tests/fixtures/hub_settings.json
"""

import json
import subprocess
import sys

HOME = "/home/me"
CASES: list[dict[str, str]] = [
    {},
    {"XDG_CACHE_HOME": "/x"},
    {"XDG_CACHE_HOME": "~/x"},
    {"HF_HOME": "/h"},
    {"HF_HOME": "~"},
    {"HF_HOME": "~/models"},
    {"HF_HOME": "$HOME/m"},
    {"HF_HOME": "${HOME}/m"},
    {"HF_HOME": "/a/$NOT_SET/b"},
    {"HF_HOME": "/h", "XDG_CACHE_HOME": "/x"},
    {"HUGGINGFACE_HUB_CACHE": "/old"},
    {"HUGGINGFACE_HUB_CACHE": "$HOME/old", "HF_HOME": "/h"},
    {"HF_HUB_CACHE": "~/new", "HUGGINGFACE_HUB_CACHE": "/old"},
    {"HF_HUB_CACHE": "/c", "HF_HOME": "/h"},
    *({"HF_HUB_OFFLINE": word} for word in ["1", "on", "Yes", "TRUE", "true", "0", "false", "no", "2", " 1", "y"]),
    {"TRANSFORMERS_OFFLINE": "1"},
    {"TRANSFORMERS_OFFLINE": "1", "HF_HUB_OFFLINE": "0"},
    {"TRANSFORMERS_OFFLINE": "1", "HF_HUB_OFFLINE": ""},
    {"HF_ENDPOINT": "https://mirror.example/"},
    {"HF_TOKEN": "a"},
    {"HF_TOKEN": " a\n"},
    {"HUGGING_FACE_HUB_TOKEN": "b"},
    {"HUGGING_FACE_HUB_TOKEN": "b", "HF_TOKEN": "a"},
    {"HUGGING_FACE_HUB_TOKEN": "b", "HF_TOKEN": ""},
    {"HF_HUB_DISABLE_IMPLICIT_TOKEN": "1", "HF_TOKEN": "a"},
    {"HF_HUB_ETAG_TIMEOUT": "30", "HF_HUB_DOWNLOAD_TIMEOUT": "0"},
]
READ = """
import json
from huggingface_hub import constants as c
from huggingface_hub.utils import build_hf_headers
token = build_hf_headers().get("authorization")
print(json.dumps({"cache": c.HF_HUB_CACHE, "offline": c.HF_HUB_OFFLINE, "endpoint": c.ENDPOINT, "token": token,
                  "answer": c.HF_HUB_ETAG_TIMEOUT, "silence": c.HF_HUB_DOWNLOAD_TIMEOUT}))
"""


def main(out: str) -> None:
    lines = []
    for case in CASES:
        made = subprocess.run([sys.executable, "-c", READ], env={"HOME": HOME, **case}, capture_output=True, check=True)
        lines.append(json.dumps({"set": case, **json.loads(made.stdout)}))
    with open(out, "w", encoding="utf-8") as file:
        file.write("[\n" + ",\n".join(lines) + "\n]\n")


main(*sys.argv[1:])
