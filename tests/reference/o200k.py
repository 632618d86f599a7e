"""Writes the vocabulary that oss-harmony includes as `o200k_base.tiktoken` into a folder. openai-harmony checks its hash."""

import base64
import sys
from pathlib import Path

import openai_harmony as harmony

encoding = harmony.load_harmony_encoding(harmony.HarmonyEncodingName.HARMONY_GPT_OSS)
lines = (b"%s %d\n" % (base64.b64encode(bytes(encoding._inner.decode_bytes([rank]))), rank) for rank in range(199_998))
Path(sys.argv[1], "o200k_base.tiktoken").write_bytes(b"".join(lines))
