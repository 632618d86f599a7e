"""Counts the machine code (SASS) of decode attention, and the share of a GPU's memory bandwidth that it allows.

Needs no GPU: NVRTC compiles kernels/src/attention/kernel.cu as a run does, and nvdisasm disassembles it. Both come with
PyTorch. The case is a batch that fills the GPU, with 16,384 cached tokens a row in bf16, in pages of 256, none shared.

Instructions. A backward branch closes a loop. Its trips are the work of a page divided by the work in its body: bytes
copied, stores to shared memory, or multiply-adds. An instruction is issued once per trip of the loops around it, so the
prologue and the epilogue count once per page. The upper count includes both sides of every branch, such as the soft
cap. The lower count is the shortest path that skips no loop, asynchronous copy or tensor-core instruction. The slow
paths of divisions, which are subroutines, are in neither.

Blocks per SM follow from registers, shared memory and the SM's limits.

Bytes in flight. On tensor cores: the groups of asynchronous copies that the main loop leaves pending, times the bytes
of a group. On CUDA cores: one load of 8 bytes per thread. In attention_join: the partial results of one trip.

Share of the bandwidth. A kernel takes the longest of three times:
  memory   its bytes, with the partial results that it writes or reads, at the full bandwidth;
  issue    its instructions, at 4 a cycle per SM and at most one in 4 cycles per warp;
  latency  800 ns for each set of bytes in flight, and twice more per block, to read its split and to drain.
The share is the time to read keys and values at the full bandwidth, over that of the kernel plus attention_join. It is
a ceiling that the code sets, not a measurement: DRAM itself delivers about 90 % of its nominal bandwidth.
"""

import argparse
import ctypes
import math
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.common.measuring import ROOT

SOURCE = ROOT / "kernels/src/attention/kernel.cu"
PACKAGES = Path(sysconfig.get_path("purelib"))
# As in kernels/src/cuda/compile.rs.
OPTIONS = ["--fmad=false", "--std=c++17", "--device-as-default-execution-space"]
CONTEXT, PAGE, LATENCY, WARP = 16384, 256, 800e-9, 32
LEAST_SHARE = 0.70


@dataclass(frozen=True)
class Gpu:
    name: str
    capability: int
    sms: int
    hertz: float
    bandwidth: float
    shared_per_sm: int
    warps_per_sm: int


H100 = Gpu("H100", 90, 132, 1.755e9, 3.35e12, 228 << 10, 64)
GPUS = [
    Gpu("A100", 80, 108, 1.41e9, 2.04e12, 164 << 10, 64),
    Gpu("RTX 4090", 89, 128, 2.52e9, 1.01e12, 100 << 10, 48),
    H100,
    Gpu("RTX 5090", 120, 170, 2.41e9, 1.79e12, 100 << 10, 48),
]


@dataclass(frozen=True)
class Case:
    model: str
    kernel: str
    dim: int
    group_size: int
    """Query heads per KV head."""

    @property
    def on_tensor_cores(self) -> bool:
        return "mma" in self.kernel


CASES = [
    Case("Qwen3-8B", "attention_narrow", 128, 4),
    Case("Qwen3-8B", "attention_mma_128", 128, 4),
    Case("Qwen3-235B-A22B", "attention_mma_128", 128, 16),
    Case("gpt-oss-20b", "attention_mma_64", 64, 8),
    Case("Qwen3.5-9B", "attention_mma_256", 256, 4),
]


@dataclass(frozen=True)
class Instruction:
    opcode: str
    text: str
    target: int | None
    """Index of the instruction that a branch leads to."""

    @property
    def falls_through(self) -> bool:
        return not re.match(r"EXIT|BRA `", self.text)


@dataclass(frozen=True)
class Kernel:
    code: list[Instruction]
    """Up to the last exit."""
    registers: int
    spilled: int
    shared: int

    def opcodes(self, span: range) -> Counter[str]:
        return Counter(self.code[i].opcode for i in span)

    def loops(self) -> list[range]:
        targets = enumerate(instruction.target for instruction in self.code)
        return [range(target, i + 1) for i, target in targets if target is not None and target <= i]

    def loop_with(self, opcode: str) -> range:
        """The innermost loop that has this opcode."""
        loops = [loop for loop in self.loops() if self.opcodes(loop)[opcode]]
        if not loops:
            sys.exit(f"a kernel has no loop with {opcode}")
        return min(loops, key=len)

    def issued(self, trips: Callable[[range], float]) -> tuple[float, float]:
        """The lower and the upper count of the instructions that one warp issues."""
        weights = [1.0] * len(self.code)
        needed = {i for i, instruction in enumerate(self.code) if instruction.opcode in ("HMMA", "LDGSTS")}
        for loop in self.loops():
            count = trips(loop)
            weights[loop.start : loop.stop] = [weights[i] * count for i in loop]
            if count > 1:
                needed.add(loop[-1])

        shortest = [0.0] + [math.inf] * len(self.code)
        for i, instruction in enumerate(self.code):
            target = instruction.target
            closes_loop = target is not None and target <= i
            following = [i + 1] if instruction.falls_through or closes_loop else []
            if target is not None and i < target < len(self.code) and needed.isdisjoint(range(i, target)):
                following.append(target)
            for j in following:
                shortest[j] = min(shortest[j], shortest[i] + weights[i])

        exits = (i for i in range(max(needed), len(self.code)) if self.code[i].text.startswith("EXIT"))
        lower = min(shortest[i] + 1 for i in exits)
        if lower == math.inf:
            sys.exit("no path through a kernel passes all of its loops")
        return lower, sum(weights)


@dataclass(frozen=True)
class Block:
    """The work of one thread block."""

    kernel: Kernel
    warps: int
    issued_per_warp: tuple[float, float]
    read: float
    written: float
    in_flight: float

    def per_sm(self, gpu: Gpu) -> int:
        # Each quarter of an SM has 16,384 registers, allocated in eights per thread. A block reserves 1 kB of shared memory.
        warps = 4 * (16384 // (math.ceil(self.kernel.registers / 8) * 8 * WARP))
        return min(min(warps, gpu.warps_per_sm) // self.warps, gpu.shared_per_sm // (self.kernel.shared + 1024), 24)

    def seconds(self, gpu: Gpu, issued_per_warp: float) -> dict[str, float]:
        """The time that it adds on a full GPU, by each limit."""
        blocks = self.per_sm(gpu)
        per_cycle = min(4, blocks * self.warps / 4)
        return {
            "memory": (self.read + self.written) / gpu.bandwidth,
            "issue": self.warps * issued_per_warp / (per_cycle * gpu.hertz * gpu.sms),
            "latency": (self.read / self.in_flight + 2) * LATENCY / (blocks * gpu.sms),
        }


def compile_cubin(capability: int) -> tuple[bytes, str]:
    """The cubin and the assembler's report."""
    libraries = sorted(PACKAGES.glob("nvidia/*/lib/libnvrtc.so.*"))
    if not libraries:
        sys.exit(f"there is no NVRTC in {PACKAGES}: it comes with PyTorch's wheels for CUDA")
    for builtins in libraries[-1].parent.glob("libnvrtc-builtins.so.*"):
        ctypes.CDLL(str(builtins))
    nvrtc, program = ctypes.CDLL(str(libraries[-1])), ctypes.c_void_p()

    def header(include: re.Match[str]) -> str:
        return (SOURCE.parent / include[1]).read_text().replace("#pragma once", "")

    def output(name: str) -> bytes:
        size = ctypes.c_size_t()
        getattr(nvrtc, f"nvrtcGet{name}Size")(program, ctypes.byref(size))
        buffer = ctypes.create_string_buffer(size.value)
        getattr(nvrtc, f"nvrtcGet{name}")(program, buffer)
        return buffer.raw

    text = re.sub(r'^#include "(.*)"$', header, SOURCE.read_text(), flags=re.MULTILINE)
    options = [option.encode() for option in [f"--gpu-architecture=sm_{capability}", "--ptxas-options=-v", *OPTIONS]]
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), text.encode(), SOURCE.name.encode(), 0, None, None)
    if nvrtc.nvrtcCompileProgram(program, len(options), (ctypes.c_char_p * len(options))(*options)):
        sys.exit(output("ProgramLog").decode())
    return output("CUBIN"), output("ProgramLog").decode()


def parse_code(listing: str) -> list[Instruction]:
    texts: list[str] = []
    labels = {}
    for label, text in re.findall(r"^(\.L_x_\d+):|/\*[0-9a-f]{4,}\*/\s+(.*?) *;", listing, re.MULTILINE):
        if label:
            labels[label] = len(texts)
        else:
            texts.append(text)
    code = []
    for text in texts:
        opcode = text.split()[text.startswith("@")].split(".")[0]
        target = labels[re.findall(r"\.L_x_\d+", text)[0]] if opcode == "BRA" else None
        code.append(Instruction(opcode, text, target))
    return code[: max(i for i, instruction in enumerate(code) if instruction.opcode == "EXIT") + 1]


def disassemble(capability: int) -> dict[str, Kernel]:
    cubin, report = compile_cubin(capability)
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        Path(file.name).write_bytes(cubin)
        command = [str(PACKAGES / "triton/backends/nvidia/bin/nvdisasm"), "--print-code", file.name]
        listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    reports = {part.split("'")[0]: part for part in report.split("Compiling entry function '")[1:]}
    kernels = {}
    for section in re.split(r"^\.text\.", listing, flags=re.MULTILINE)[1:]:
        name = section.split(":")[0]
        found = (re.search(rf"(\d+) {unit}", reports[name]) for unit in ["registers", "bytes spill", "bytes smem"])
        kernels[name] = Kernel(parse_code(section), *(int(number[1]) if number else 0 for number in found))
    return kernels


def page_bytes(case: Case) -> int:
    """Keys and values of one KV head."""
    return 2 * PAGE * case.dim * 2


def partial_bytes(case: Case) -> int:
    """The partial result of one query head and page."""
    return (case.dim + 4) * 4


def tensor_core_block(kernel: Kernel, case: Case) -> Block:
    main = kernel.loop_with("HMMA")
    if main != kernel.loop_with("LDGSTS") or kernel.loops() != [main]:
        sys.exit(f"{case.kernel} should have one loop, with copies and products")
    group = kernel.opcodes(main)["LDGSTS"] * WARP * 16
    waits = (re.match(r"DEPBAR\.LE SB0, (\w+)", kernel.code[i].text) for i in main)
    pending = min(int(wait[1], 16) for wait in waits if wait)
    issued = kernel.issued(lambda _: page_bytes(case) / group)
    # A loop that waits for all copies has one group in flight, and only while it waits.
    return Block(kernel, 1, issued, page_bytes(case), case.group_size * partial_bytes(case), max(pending, 0.5) * group)


def cuda_core_block(kernel: Kernel, case: Case) -> Block:
    threads, tile, queries_per_warp = 128, 32, 4
    main = kernel.loop_with("BAR")
    inner = [loop for loop in kernel.loops() if loop != main and loop.start in main]

    def trips(loop: range) -> float:
        if loop not in inner:
            return PAGE / tile if loop == main else 1
        opcodes = kernel.opcodes(loop)
        if opcodes["STS"]:
            return tile * case.dim / threads / opcodes["STS"]
        # A product follows the load of its tile. Further loops take the remainder of the unrolled one, and there is none.
        follows_load = kernel.opcodes(inner[inner.index(loop) - 1])["STS"] > 0
        return queries_per_warp * case.dim / opcodes["FFMA"] if follows_load else 0

    written = case.group_size * partial_bytes(case)
    return Block(kernel, threads // WARP, kernel.issued(trips), page_bytes(case), written, threads * 8)


def join_block(kernel: Kernel, case: Case) -> Block:
    """A warp merges one query head."""
    warps, parts, main = 4, CONTEXT // PAGE, kernel.loop_with("LDG")
    ahead = sum(bool(re.search(r"LDG\S*\.128", kernel.code[i].text)) for i in main)
    issued = kernel.issued(lambda loop: parts / ahead if loop == main else math.ceil(case.dim / (4 * WARP)))
    in_flight = warps * ahead * min(case.dim, 4 * WARP) * 4
    return Block(kernel, warps, issued, warps * parts * partial_bytes(case), warps * case.dim * 2, in_flight)


def measure(gpu: Gpu, kernels: dict[str, Kernel], case: Case) -> tuple[dict[str, str], float]:
    """A row of the table, and the share of the bandwidth by the upper count."""
    kernel = kernels[case.kernel]
    block = (tensor_core_block if case.on_tensor_cores else cuda_core_block)(kernel, case)
    join = join_block(kernels["attention_join"], case)
    joins_per_page = case.group_size / join.warps / (CONTEXT // PAGE)
    joining = joins_per_page * max(join.seconds(gpu, join.issued_per_warp[1]).values())
    ideal = page_bytes(case) / gpu.bandwidth
    best, worst = (block.seconds(gpu, issued) for issued in block.issued_per_warp)
    low, high = (ideal / (max(times.values()) + joining) for times in (worst, best))
    opcodes = kernel.opcodes(range(len(kernel.code)))
    per_16_kb = (issued * block.warps * (16 << 10) / page_bytes(case) for issued in block.issued_per_warp)

    def percent(*shares: float) -> str:
        return "–".join(dict.fromkeys(f"{100 * share:.0f}" for share in shares)) + " %"

    row = {
        "model": case.model,
        "kernel": case.kernel,
        "registers": str(kernel.registers),
        "spills": f"{kernel.spilled} B",
        "shared": f"{kernel.shared / 1024:.0f} kB",
        "blocks/SM": str(block.per_sm(gpu)),
        "HMMA": str(opcodes["HMMA"]),
        "LDGSTS": str(opcodes["LDGSTS"]),
        "issued/16 kB": "–".join(f"{issued:,.0f}" for issued in per_16_kb),
        "in flight/SM": f"{block.in_flight * block.per_sm(gpu) / 1024:.0f} kB",
        "issue allows": percent(ideal / worst["issue"], ideal / best["issue"]),
        "latency allows": percent(ideal / worst["latency"]),
        "join": percent(joining / (max(worst.values()) + joining)),
        "share": percent(low, high),
    }
    return row, low


def print_table(rows: list[dict[str, str]]) -> None:
    widths = {column: max(len(column), *(len(row[column]) for row in rows)) for column in rows[0]}
    for row in [{column: column for column in widths}, *rows]:
        print("  ".join(row[column].ljust(width) for column, width in widths.items()).rstrip())


def main() -> None:
    parser = argparse.ArgumentParser("bench/sass", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--check", action="store_true", help="the H100 alone; fail if tensor cores allow under 70 %%")
    check = parser.parse_args().check
    for gpu in [H100] if check else GPUS:
        kernels = disassemble(gpu.capability)
        rows, shares = zip(*(measure(gpu, kernels, case) for case in CASES), strict=True)
        print(f"{gpu.name}, sm_{gpu.capability}, {gpu.bandwidth / 1e12} TB/s")
        print_table(list(rows))
        print()
        for case, share in zip(CASES, shares, strict=True):
            if check and case.on_tensor_cores and share < LEAST_SHARE:
                sys.exit(f"{case.kernel} allows {share:.0%} of the bandwidth for {case.model}, under {LEAST_SHARE:.0%}")


if __name__ == "__main__":
    main()
