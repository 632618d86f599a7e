"""Runs on images with a tiny Qwen3-VL. `images.rs` starts each class, with `tests/combinations` and the Python package on the path."""

import base64
import contextlib
import io
import json
import os
import re
import shutil
import struct
import subprocess
import tempfile
import threading
import unittest
import zlib
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy
import rlhf
from files import FIXTURES, add_tool_calls, write_checkpoint
from PIL import ExifTags, Image
from user_code import image_uri

STORED = Path(__file__).resolve().parents[1] / "stored/run-format-6"
URIS = [image_uri(seed) for seed in range(4)]
FILES = [base64.b64decode(uri.partition(",")[2]) for uri in URIS]
IMAGES = [Image.open(io.BytesIO(file)) for file in FILES]
ROWS = [{"question": "what?", "images": [uri]} for uri in URIS]
PROGRAM = """
data rows = jsonl("rows.jsonl") {{ question: text, images: image[] }}
model policy = causal("./model", optim: adamw(1e-5))
model anchor = frozen(policy)
{items}
step over rows[B: 4], iterations: 2 {{
  roll = generate(policy, {prompt})[G: 4, T: ..12]
  ref = logp(anchor, roll)
  r = {reward}
  train policy, epochs: 2 {{ minimize -mean(exp(logp(policy, roll) - roll.logp) * (r + ref)) }}
  log reward: mean(r), sure: mean(roll.logp)
}}
"""
PROMPT = "chat(question, images: images)"
GREEDY = """
data rows = jsonl("rows.jsonl") { question: text, images: image[] }
model policy = causal("./model")
step over rows[B: 4], iterations: 1 {
  roll = generate(policy, chat(question, images: images), temperature: 0)[T: ..12]
  log length: mean(len(roll, T))
}
"""
CAMERA = """
from PIL import Image
class Camera:
    def reset(self): pass
    def step(self, text): return Image.open("0.png"), 0, False
def marked(seen): return float(seen == "<image>")
"""
RULER = """
class Ruler:
    def reset(self, picture): self.width = picture.width
    def step(self, text): return "", self.width, True
"""
SAMPLED_AHEAD = """
data rows = jsonl("rows.jsonl") { question: text, images: image[], picture: image }
model policy = causal("./model", optim: adamw(1e-2))
model anchor = frozen(policy)
env ruler(picture: image) = python("ruler.py:Ruler", turns: 1)
step over rows[B: 2], iterations: 3 {
  roll = generate(policy, chat(question, images: images), with: ruler(picture), stale: 2..2)[G: 2, T: ..4]
  ref = logp(anchor, roll)
  train policy { minimize -mean(exp(logp(policy, roll) - roll.logp)) }
  log width: mean(roll.reward), age: max(roll.age), is_initial: if max(abs(ref - roll.logp)) < 1e-4 then 1 else 0
}
"""
BROWSER = """
import collections, dataclasses, numpy
from PIL import Image
@dataclasses.dataclass(repr=False)
class Page:
    screen: object
class Window:
    def __init__(self, screen): self.screen = screen
def count():
    "Looks."
    return {result}
"""
PERSISTENT_AGENT = """
import json, os, urllib.request
def ask(image):
    messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": image}}]}]
    body, key = json.dumps({"model": "policy", "messages": messages}).encode(), {"x-api-key": os.environ["OPENAI_API_KEY"]}
    return urllib.request.urlopen(urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, key)).read()
def run(images):
    try: ask(images[0][:-80])
    except urllib.error.HTTPError as error: return error.code == 400 and b"damaged" in error.read() and bool(ask(images[0]))
"""
AGENTS = """
from openai import OpenAI
def completions(images):
    parts = [{"type": "image_url", "image_url": {"url": images[0], "detail": "auto"}}, {"type": "text", "text": "what?"}]
    return len(OpenAI().chat.completions.create(model="policy", messages=[{"role": "user", "content": parts}]).choices)
def responses(images):
    parts = [{"type": "input_image", "image_url": images[0], "detail": "auto"}, {"type": "input_text", "text": "what?"}]
    return len(OpenAI().responses.create(model="policy", input=[{"role": "user", "content": parts}]).output_text)
"""


def read_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def write_rows(rows):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_program(items="", prompt=PROMPT, reward="chars(roll.text)"):
    Path("p.rlhf").write_text(PROGRAM.format(items=items, prompt=prompt, reward=reward))


def edit_program(old, new):
    Path("p.rlhf").write_text(Path("p.rlhf").read_text().replace(old, new))


def allow_unread_images():
    edit_program("  roll = ", "  // allow(D326): the images come from the environment\n  roll = ")


def command(*words, stdin="", **variables):
    return subprocess.run(
        [os.environ["RLHF_EXECUTABLE"], *words],
        input=stdin,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )


def train(*words, program="p.rlhf", **variables):
    """The metrics of each step of a new run in `run`."""
    shutil.rmtree("run", ignore_errors=True)
    done = command("run", program, "--out=run", "--threads=1", *words, **variables)
    assert done.returncode == 0, done.stderr
    return steps("run")


def steps(run):
    return [
        line["metrics"]
        for line in read_lines(f"{run}/metrics.jsonl")
        if "policy.loss" in line["metrics"] or "loss" in line["metrics"]
    ]


def tower_passes():
    return sum(
        call["tower_passes"] for call in json.loads(Path("run/ranks/0.counts.json").read_text())["calls"].values()
    )


def user(*parts):
    return [{"role": "user", "content": [*parts, {"type": "text", "text": "what?"}]}]


def assistant(text):
    return [{"role": "assistant", "content": [{"type": "text", "text": text}]}]


def save_rotated(image, path):
    """Saves an image that is upright only by its EXIF tag."""
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 3
    image.rotate(180).save(path, exif=exif)


class Scene(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        write_checkpoint(FIXTURES / "vision/qwen3_vl", Path("model"), {})
        write_rows(ROWS)
        write_program()
        for at, file in enumerate(FILES):
            Path(f"{at}.png").write_bytes(file)

    def serve(self):
        """The URL of a judge that answers 1, and the list of its requests."""
        requests = []

        class Judge(BaseHTTPRequestHandler):
            def do_POST(self):
                requests.append(self.rfile.read(int(self.headers["Content-Length"] or 0)))
                reply = b'{"choices": [{"message": {"content": "1"}, "finish_reason": "stop"}]}'
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(reply), reply))

            do_GET = do_POST

        server = self.enterContext(HTTPServer(("127.0.0.1", 0), Judge))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}", requests


class Runs(Scene):
    def test_image_folders_and_workbooks_train_like_json_lines(self):
        def sft(source):
            return train("base=./model", f"demos={source}", "batch=2", "--iterations=1", program="sft")

        Path("set").mkdir()
        IMAGES[0].save("set/0.tiff")
        IMAGES[1].save("set/1.bmp")
        Path("set/metadata.csv").write_text("file_name,prompt,completion\n0.tiff,what?,one\n1.bmp,what?,one\n")
        write_rows({"image": f"{at}.png", "prompt": "what?", "completion": "one"} for at in range(2))
        convert = (
            "import pandas; pandas.read_json('rows.jsonl', lines=True).to_excel('rows.xlsx', sheet_name='My rows')"
        )
        subprocess.run([os.environ["RLHF_TOOLS_PYTHON"], "-c", convert], check=True)

        self.assertEqual([sft("set"), sft("rows.xlsx:My rows")], [sft("rows.jsonl")] * 2)

    def test_image_is_encoded_once_and_cache_eviction_keeps_results(self):
        expected = train("--layout=p2")
        self.assertEqual(tower_passes(), len(URIS))
        self.assertEqual(train("--layout=p2", RLHF_IMAGE_CACHE_MIB="0"), expected)
        self.assertGreater(tower_passes(), len(URIS))

    def test_paths_and_pillow_images_train_like_data_uris(self):
        expected = train()
        self.assertEqual(command("report", "run").returncode, 0)
        self.assertRegex(Path("run/report.html").read_text(), '<img[^>]* src="data:image/')
        write_rows({"question": "<image>what?", "images": [{"path": f"{at}.png", "bytes": None}]} for at in range(4))
        self.assertEqual(train(), expected)
        save_rotated(IMAGES[0], "0.png")
        rows = [{"question": "what?", "images": [image]} for image in (Image.open("0.png"), *IMAGES[1:])]
        rlhf.run("p.rlhf", rows=rows, out="python", quiet=True, options={"threads": 1}).wait()
        self.assertEqual(steps("python"), expected)

    def test_resume_reads_format_6(self):
        """The sample is of `d2` after two iterations, with images and given tokens in open responses and in a pool."""
        shutil.copytree(STORED, "stored")
        shutil.copy(STORED / "program.rlhf", "p.rlhf")
        shutil.copy(STORED / "rows.jsonl", ".")
        for flags in ["--from=stored", "--out=branch"], ["--resume=stored"]:
            done = command("run", *flags)
            self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(steps("branch")[-1]["sure"], steps("stored")[-1]["sure"])
        for resumed, unbroken in zip(steps("stored"), train(), strict=True):
            self.assertAlmostEqual(resumed["sure"], unbroken["sure"], places=3)

    def test_resuming_warns_of_a_replaced_image_file(self):
        write_rows({"question": "what?", "images": [f"{at}.png"]} for at in range(4))
        train("--iterations=1")
        shutil.copytree("run", "copy")
        self.assertNotIn("has changed", command("run", "--resume", "copy", "--iterations=2").stderr)
        IMAGES[0].resize((50, 50)).save("0.png")
        self.assertIn("one of its images has changed", command("run", "--resume", "run", "--iterations=2").stderr)

    def test_stored_episodes_are_played_again_only_if_their_arguments_change(self):
        def resume(run):
            done = command("run", "--resume", run)
            self.assertEqual(done.returncode, 0, done.stderr)
            return [steps(run)[-1][name] for name in ("width", "age", "is_initial")]

        rows = [{"question": "what?", "images": [uri], "picture": "0.png"} for uri in URIS]
        write_rows(rows)
        Path("p.rlhf").write_text(SAMPLED_AHEAD)
        Path("ruler.py").write_text(RULER)
        train("--iterations=2")
        shutil.copytree("run", "copy")

        write_rows(row | {"remark": "unread"} for row in rows)
        self.assertEqual(resume("copy"), [IMAGES[0].width, 2, 1])
        IMAGES[0].resize((50, 50)).save("0.png")
        self.assertEqual(resume("run"), [50, 1, 0])

    def test_queued_row_is_left_out_if_its_replaced_image_fails_the_filter(self):
        write_rows({"question": "?" * (at + 1), "images": [f"{at}.png"]} for at in range(4))
        write_program(prompt=PROMPT + ", stale: 2..2")
        edit_program("[B: 4]", f"[B: 4] where tokens({PROMPT}) <= 50")
        edit_program("log reward", "log longest: max(chars(question)), reward")
        self.assertEqual(train("--iterations=1")[-1]["longest"], 4)

        IMAGES[3].resize((50, 50)).save("3.png")
        done = command("run", "--resume", "run")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(steps("run")[-1]["longest"], 3)

    def test_chat_matches_the_run_and_uses_the_adapters_image_processor(self):
        def chat(*parts, role="user", model="./model"):
            lines = "".join(json.dumps([user(part)[0] | {"role": role}]) + "\n" for part in parts)
            return command("chat", model, "--json", "--temperature=0", "--max-tokens=12", "--dtype=f32", stdin=lines)

        edit_program('"./model"', '"./model", lora: { rank: 2 }')
        train("--iterations=1")
        shutil.move("run/policy-adapter", "adapter")
        processor = Path("adapter/preprocessor_config.json")
        processor.write_text(json.dumps(json.loads(processor.read_text()) | {"image_mean": [0, 1, 0]}))
        for model in ("./model", "./adapter"):
            Path("p.rlhf").write_text(GREEDY.replace("./model", model))
            train()
            expected = [
                sample["response"]
                for sample in sorted(read_lines("run/samples.jsonl"), key=lambda sample: sample["row"])
            ]
            answers = chat(*({"type": "image", "image": image} for image in ("0.png", *URIS[1:])), model=model).stdout
            self.assertEqual(
                re.findall(r'"content": ?(".*")', answers), [json.dumps(text, ensure_ascii=False) for text in expected]
            )
            self.assertGreater(len(set(expected)), 1)
        self.assertIn("does not exist", chat({"type": "image", "image": "absent.png"}).stderr)
        for role in ("user", "tool"):
            self.assertIn("contains an audio", chat({"type": "audio", "audio": "0.wav"}, role=role).stderr)

    def test_saved_model_scales_images_as_in_training(self):
        IMAGES[0].resize((200, 150)).save("0.png")
        write_rows([{"question": "what?", "images": ["0.png"]}] * 4)

        def train_from(base, options=""):
            write_program()
            edit_program('"./model"', f'"./{base}"{options}')
            return train("--iterations=1")

        for family in ("qwen3_vl", "idefics3"):
            write_checkpoint(FIXTURES / "vision" / family, Path(family), {})
            lora = ", lora: { rank: 2 }"
            self.assertNotEqual(train_from(family, lora), train_from(family, lora + ", image_tokens: 16"))
            shutil.move("run", f"{family}-run")
            for saved in (f"{family}-run/policy", f"{family}-run/policy-adapter"):
                self.assertEqual(train_from(saved), train_from(saved, ", image_tokens: 16"))

    def test_saved_tokenizer_does_not_override_the_image_limit(self) -> None:
        config = Path("model/tokenizer_config.json")
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_pixels": 500_000}))
        edit_program('"./model"', '"./model", lora: { rank: 2 }, image_tokens: 16')
        train("--iterations=1")
        for saved in ("policy", "policy-adapter"):
            self.assertNotIn("max_pixels", Path("run", saved, config.name).read_text())

    def test_digits_runs(self):
        self.assertEqual(len(train("base=./model", "held_rows=2", "group=2", "--iterations=2", program="digits")), 2)


class UserCode(Scene):
    def test_reward_gets_pillow_images_and_a_judge_content_parts(self):
        url, requests = self.serve()
        Path("user.py").write_text("def red(text, images):\n    return images[0].getpixel((1, 2))[0]\n")
        items = f"""reward red(text: text, images: image[]) -> float = python("user.py:red", timeout: 60, workers: 1)
        reward judge(text: text, images: image[]) -> float = grade("m", "{{images}} Right? {{text}}", url: "{url}", proxy: "")"""
        write_program(items, reward="red(roll.text, images) + judge(roll.text, images)")
        self.assertEqual(train()[0]["reward"], 1 + sum(image.getpixel((1, 2))[0] for image in IMAGES) / 4)
        contents = [json.loads(body)["messages"][-1]["content"] for body in requests if body]
        self.assertEqual({parts[0]["image_url"]["url"] for parts in contents if isinstance(parts, list)}, set(URIS))

    def test_observation_has_its_image_for_a_judge_and_a_marker_for_python(self):
        url, requests = self.serve()
        Path("user.py").write_text(CAMERA)
        items = f"""env camera() = python("user.py:Camera", turns: 2, timeout: 60, workers: 1)
        reward marked(seen: text) -> float = python("user.py:marked", timeout: 60, workers: 1)
        reward judge(seen: text) -> float = grade("m", "Right? {{seen}}", url: "{url}", proxy: "")"""
        reward = "sum(marked(turns.observation) * judge(turns.observation), S)"
        write_program(items, "chat(question), with: camera()", reward)
        edit_program("..12]", "..200]\n  turns = split(roll)[S: ..2]")
        allow_unread_images()
        self.assertGreater(train()[0]["reward"], 0)
        self.assertIn(b'"url":"data:image/png', b"".join(requests))

    def test_trl_reward_gets_the_image_column(self):
        for column, cell, first in (("image", str, "cell"), ("images", lambda uri: [uri], "cell[0]")):
            write_rows({"prompt": "what?", column: cell(uri)} for uri in URIS)
            reds = f"[{first}.getpixel((1, 2))[0] for cell in {column}]"
            Path("user.py").write_text(
                f"def red(prompts, completions, {column}, **kwargs):\n    assert set(prompts) == {{'what?'}}\n    return {reds}\n"
            )
            metrics = train(
                "base=./model",
                "prompts=rows.jsonl",
                "score=user.py:red",
                "batch=4",
                "limit=4",
                "--iterations=1",
                program="rlvr",
            )
            self.assertIn("image-text-to-text", Path("run/policy/README.md").read_text())
            self.assertEqual(metrics[0]["reward"], sum(image.getpixel((1, 2))[0] for image in IMAGES) / 4)

    def test_tool_image_reaches_the_model(self):
        add_tool_calls(Path("model"))
        Path("user.py").write_text(
            'from PIL import Image\ndef count():\n    "Looks."\n    return Image.open("0.png")\n'
        )
        write_program(
            'env camera() = python("user.py:count", turns: 3, timeout: 60, workers: 1)', PROMPT + ", with: camera()"
        )
        before = train()[0]["sure"]
        save_rotated(IMAGES[0], "0.png")
        self.assertEqual(train()[0]["sure"], before)
        IMAGES[0].rotate(180).save("0.png")
        self.assertNotEqual(train()[0]["sure"], before)

    def test_image_anywhere_in_the_result_of_a_tool_reaches_the_tower(self):
        add_tool_calls(Path("model"))
        IMAGES[0].resize((40, 32)).save("0.png")
        write_program(
            'env camera() = python("user.py:count", turns: 3, timeout: 60, workers: 1)', PROMPT + ", with: camera()"
        )
        results = []
        for screen in ('Image.open("0.png")', 'numpy.array(Image.open("0.png"))'):
            Path("user.py").write_text(BROWSER.format(result=f"dict(screen={screen})"))
            results.append(train()[0]["sure"])
        self.assertAlmostEqual(*results, places=5)
        edit_program("..12]", "..200]")
        for form in (
            "Page(numpy.array({}))",
            "Window({})",
            "collections.deque([{}])",
            '[dict(content="one", screen={})]',
        ):
            with self.subTest(form):
                Path("user.py").write_text(BROWSER.format(result=form.format('Image.open("0.png")')))
                train("--iterations=1", "--layout=p2")
                self.assertEqual(tower_passes(), len(URIS) + 1)

    def test_numpy_frame_is_an_image_even_without_pillow(self):
        IMAGES[0].resize((40, 32)).save("0.png")
        write_program(
            'env camera() = python("user.py:Camera", turns: 2, timeout: 60, workers: 1)',
            "chat(question), with: camera()",
        )
        edit_program("..12]", "..200]")
        allow_unread_images()
        Path("user.py").write_text(CAMERA)
        expected = train()[0]["sure"]
        camera = CAMERA.replace("from PIL import Image", 'import sys, numpy\nsys.modules["PIL"] = None')
        Path("user.py").write_text(camera.replace('Image.open("0.png")', 'numpy.load("0.npy")'))
        for mode in ("RGB", "RGBA"):
            numpy.save("0.npy", numpy.asfortranarray(Image.open("0.png").convert(mode)))
            self.assertAlmostEqual(train()[0]["sure"], expected, places=5)

    def test_missing_image_stops_the_run_instead_of_failing_the_episode(self):
        write_rows({"question": "what?", "images": [f"{at}.png"]} for at in range(4))
        reset = "def reset(self, images):\n        if Path('run').exists(): Path('1.png').write_text(''); Path('2.png').write_text('')"
        Path("user.py").write_text(
            f"from pathlib import Path\nclass Eraser:\n    {reset}\n    def step(self, text): return '', 1, True\n"
        )
        items = (
            'env eraser(images: image[]) = python("user.py:Eraser", turns: 1, timeout: 60, otherwise: 0, workers: 1)'
        )
        write_program(items, "chat(question), with: eraser(images)", "roll.reward")
        self.assertIn("disappeared", command("run", "p.rlhf", "--out=run").stderr)
        self.assertEqual(steps("run"), [])


class BadInput(Scene):
    def assert_refused(self, *words):
        done = command("check", "p.rlhf", "--scripts")
        self.assertEqual(done.returncode, 1, done.stderr)
        for word in words:
            self.assertIn(word, " ".join(done.stderr.replace("│", "").split()))

    def test_bad_image_is_named_with_its_row(self):
        url, requests = self.serve()
        header = b"IHDR" + struct.pack(">II", 60000, 60000) + FILES[0][24:29]
        Path("huge.png").write_bytes(FILES[0][:12] + header + struct.pack(">I", zlib.crc32(header)) + FILES[0][33:])
        Path("cut.png").write_bytes(FILES[0][:-60])
        IMAGES[0].resize((200, 200)).save("cut.jpg")
        os.truncate("cut.jpg", 1500)
        Path("long.png").touch()
        os.truncate("long.png", 1 << 33)
        problems = {"absent.png": "does not exist", "huge.png": "60000", "cut.png": "damaged", "cut.jpg": "damaged"}
        problems |= {"long.png": "the limit", "p.rlhf": "PNG", url: "never fetched"}
        for name, problem in problems.items():
            with self.subTest(name):
                write_rows([*ROWS, {"question": "what?", "images": [name]}])
                self.assert_refused("D329", "row 5", problem)
        self.assertEqual(requests, [])

    def test_agent_gets_an_error_for_a_damaged_image(self) -> None:
        Path("user.py").write_text(PERSISTENT_AGENT)
        items = 'env viewer(images: image[]) = agent("user.py:run", turns: 1, timeout: 100, workers: 4)'
        write_program(items, "with: viewer(images)", "roll.reward")
        self.assertEqual(train("--iterations=1")[0]["reward"], 1)

    def test_image_markers_must_match_the_images(self):
        write_rows([*ROWS, {"question": "<image><image>", "images": ["0.png"]}])
        self.assert_refused("D329", "row 5", "2")

    def test_run_names_a_bad_row_that_check_does_not_read(self):
        Path("cut.png").write_bytes(FILES[0][:-60])
        edit_program("[B: 4]", '[B: 1] where question != "what?"')
        for question, name in (("x", "cut.png"), ("x", "absent.png"), ("<image><image>", "0.png")):
            with self.subTest(name):
                write_rows([*ROWS * 100, {"question": question, "images": [name]}])
                done = command("run", "p.rlhf")
                self.assertEqual(done.returncode, 1, done.stderr)
                self.assertRegex(done.stderr, r"(?s)D329.*row 401")

    def test_models_that_share_tokens_need_the_same_image_sizes(self):
        write_checkpoint(FIXTURES / "vision/idefics3", Path("tiled"), {})
        edit_program('"./model"', '"./model", image_tokens: 16')
        train("--iterations=1")
        shutil.move("run/policy", "limited")
        settings = {
            '"./model", image_tokens: 16': "`image_tokens:`",
            '"./tiled"': "image processor",
            '"./limited"': "image processor",
        }
        for model, setting in settings.items():
            write_program(f"model other = causal({model})\n", reward="logp(other, roll)")
            self.assert_refused("D328", "scaled for `policy`", f"whose {setting} differs")
            edit_program("other, roll", f"other, roll, prompt: {PROMPT}")
            self.assertEqual(len(train()), 2)

    def test_score_scales_images_for_the_reward_model_or_refuses_them(self):
        write_checkpoint(FIXTURES / "vision/idefics3", Path("tiled"), {})
        write_program(
            'model judge = scalar("./tiled", per: response) // allow(D315): any head', reward="score(judge, roll)"
        )
        reward = train("--iterations=1")[0]["reward"]
        self.assertAlmostEqual(train("--iterations=1", "--layout=d2")[0]["reward"], reward, places=5)
        edit_program("judge, roll", "judge, roll, prompt: chat(question)")
        self.assertNotAlmostEqual(train("--iterations=1")[0]["reward"], reward, places=5)

        write_checkpoint(FIXTURES / "qwen3", Path("text"), {})
        write_program(
            'model judge = scalar("./text", per: response) // allow(D315): any head', reward="score(judge, roll)"
        )
        self.assert_refused("D328", "row 1")

    def test_images_are_refused_without_a_tower_or_with_an_engine(self):
        write_checkpoint(FIXTURES / "qwen3", Path("text"), {})
        write_program('model other = causal("./text")\n', reward="logp(other, roll)")
        self.assert_refused("D328", "row 1")
        write_program(prompt=f'{PROMPT}, engine: vllm("{self.serve()[0]}")')
        self.assert_refused("D328", "engine")


class Libraries(Scene):
    """These need `datasets`, `openai` and `math-verify`."""

    def write_parquet(self, rows, path="rows.parquet"):
        from datasets import Dataset

        Dataset.from_list(list(rows)).to_parquet(path)

    def test_trl_and_verl_formats_train_alike(self):
        forms = [
            [{"prompt": user({"type": "image_url", "image_url": {"url": uri}})} for uri in URIS],
            [{"prompt": user({"type": "image"}), "images": [image]} for image in IMAGES],
            [{"prompt": [{"role": "user", "content": "what?"}], "image": image} for image in IMAGES],
            [{"prompt": [{"role": "user", "content": "<image>what?"}], "images": [{"bytes": file}]} for file in FILES],
            [{"prompt": user(), "image": image.rotate(180)} for image in IMAGES],
        ]
        pair = {"chosen": assistant("one"), "rejected": assistant("no")}
        for program, data, more in (
            ("sft", "demos", {"completion": assistant("one")}),
            ("dpo", "pairs", pair),
            ("reward", "pairs", pair),
        ):
            results = []
            for rows in forms:
                self.write_parquet(row | more for row in rows)
                results.append(
                    train(
                        "base=./model", f"{data}=rows.parquet", "batch=2", "epochs=3", "--iterations=2", program=program
                    )
                )
            self.assertEqual([result == results[0] for result in results], [True] * 4 + [False], program)
        # The saved reward model still has its tower.
        shutil.move("run/judge", "judge")
        write_program('model judge = scalar("./judge", per: response)', reward="score(judge, roll)")
        self.assertNotEqual(train()[0]["reward"], 0)

    def test_agent_sends_its_images_through_either_api(self):
        Path("user.py").write_text(AGENTS)
        results = []
        for agent in ("completions", "responses"):
            items = f'env viewer(images: image[]) = agent("user.py:{agent}", turns: 1, timeout: 100, workers: 4)'
            write_program(items, "with: viewer(images)", "roll.reward")
            results.append(train("--iterations=1")[0]["sure"])
        write_program()
        for result in results:
            self.assertAlmostEqual(result, train("--iterations=1")[0]["sure"], places=5)

    def test_geometry3k_runs(self):
        # As in the real dataset, both splits ask the same question about other images.
        for split, images in [("train", IMAGES[::2]), ("test", IMAGES[1::2])]:
            self.write_parquet(
                ({"images": [image], "problem": "<image>find x.", "answer": "3"} for image in images),
                f"geo/data/{split}-00000-of-00001.parquet",
            )
        self.assertEqual(
            len(
                train(
                    "base=./model",
                    "dataset=geo",
                    "batch=2",
                    "limit=4",
                    "held_rows=2",
                    "--iterations=2",
                    program="geometry3k",
                )
            ),
            2,
        )


if __name__ == "__main__":
    unittest.main()
