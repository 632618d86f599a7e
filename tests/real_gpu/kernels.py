"""Runs `rlhf doctor`, and fails if a check does not pass or if runs would switch a kernel off.

The findings go to `doctor.json` in the current folder.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "combinations"))
from files import FIXTURES, write_checkpoint


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=Path)
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--size", choices=["real", "tiny"], default="real")
    options = parser.parse_args()

    program = []
    if options.size == "tiny":
        write_checkpoint(FIXTURES / "qwen3", Path("model"), {})
        program = ["grpo", "base=./model"]
    command = [options.rlhf, "doctor", *program, f"--device={options.device}", "--json"]
    doctor = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if not doctor.stdout:
        print(f"rlhf doctor ended with {doctor.returncode}, and without findings")
        return 1
    Path("doctor.json").write_text(doctor.stdout)

    report = json.loads(doctor.stdout)
    checks = report["checks"]
    failed = [check for check in checks if check["verdict"] not in ("agrees", "slower")]
    facts = [f"{len(checks) - len(failed)} of {len(checks)} checks agree"]
    facts += [f"`{kernel}` is switched off as {reason}" for kernel, reason in report["fallbacks"].items()]
    facts += [f"{check['check']} ({check['subject']}): {check['verdict']}" for check in failed]
    print("; ".join(facts))
    return int(bool(doctor.returncode or failed or report["fallbacks"] or not checks))


if __name__ == "__main__":
    sys.exit(main())
