//! The commands that start no rank, and `eval` against a script in a rank's place.

use std::io::Write;
use std::process::Stdio;

use rlhf_test_support::Scene;
use rlhf_test_support::scripted::PROGRAM;
use serde_json::Value;

#[test]
fn check_of_a_good_program_is_one_line() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["check", "sums.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(ran.out, "");
    let last = ran.err.lines().last().unwrap_or_default();
    assert!(last.starts_with("sums.rlhf: ") && last.ends_with(" ms)"), "{last}");
}

#[test]
fn check_does_not_remark_on_a_constant_in_a_loss() {
    let scene = Scene::scripted();
    scene.write("sums.rlhf", &PROGRAM.replace("r * lp", "(r - 0.3) * lp"));
    let ran = scene.rlhf(&["check", "sums.rlhf", "--format", "concise"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(ran.out, "");
}

#[test]
fn output_flag_never_overwrites_a_program() {
    let scene = Scene::scripted();
    scene.write("run/metrics.jsonl", "");

    for words in [
        ["graph", "sums.rlhf", "--output", "sums.rlhf"],
        ["report", "run", "--output", "sums.rlhf"],
        ["profile", "sums.rlhf", "--output", "sums.rlhf"],
    ] {
        let ran = scene.rlhf(&words);
        assert_eq!(ran.code, 2, "{}", ran.err);
        assert!(ran.err.contains("exists and is not"), "{}", ran.err);
    }
    assert_eq!(scene.read("sums.rlhf"), PROGRAM);

    for _ in 0..2 {
        let drawn = scene.rlhf(&["report", "run", "--output", "page.html"]);
        assert_eq!(drawn.code, 0, "an earlier page is replaced: {}", drawn.err);
    }
}

#[test]
fn profile_refuses_cuda_without_gpus() {
    let scene = Scene::scripted();
    let mut command = scene.command(&["profile", "--device", "cuda"]);
    let command = command.env("CUDA_VISIBLE_DEVICES", "");
    let ran = rlhf_test_support::ran(command.output().expect("rlhf starts"));
    assert_eq!(ran.code, 2, "{}", ran.err);
    assert!(ran.err.contains("lists no GPU"), "{}", ran.err);
}

#[test]
fn check_accepts_every_shipped_program_by_name() {
    let scene = Scene::scripted();
    for (name, _) in rlhf_shipped::algorithms() {
        let mut words = vec!["check", name];
        // Their rewards need packages and a model that this Python may lack.
        if ["sentiment", "family"].contains(name) {
            words.push("--no-scripts");
        }
        let ran = scene.rlhf(&words);
        assert_eq!(ran.code, 0, "{name}: {}", ran.err);
    }
    assert!(!scene.exists("data"));
}

#[test]
fn check_prefers_local_data_to_shipped_data() {
    let scene = Scene::scripted();
    scene.write("data/sums.jsonl", "{\"mine\": 1}\n");
    let ran = scene.rlhf(&["check", "grpo"]);
    assert!(ran.code == 1 && ran.err.contains("mine"), "{}", ran.err);
}

#[test]
fn shipped_name_resolves_to_the_checkout_from_any_directory() {
    let scene = Scene::scripted();
    scene.write("checkout/algorithms/grpo.rlhf", PROGRAM);
    scene.write("checkout/algorithms/sums.jsonl", &scene.read("sums.jsonl"));
    std::fs::remove_file(scene.path("sums.jsonl")).expect("it exists");

    let mut command = scene.command(&["check", "grpo"]);
    let command = command.env("RLHF_ROOT", scene.path("checkout"));
    let ran = rlhf_test_support::ran(command.output().expect("rlhf starts"));
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.err.contains("checkout/algorithms/grpo.rlhf"));
}

#[test]
fn check_prints_human_concise_and_json_formats() {
    let scene = Scene::scripted();
    scene.write("bad.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));

    let ran = scene.rlhf(&["check", "bad.rlhf"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, ""));
    assert!(ran.err.contains("E010") && ran.err.contains("bad.rlhf:20"), "{}", ran.err);
    assert!(!ran.err.contains('\u{1b}'), "no colours in a pipe");

    let ran = scene.rlhf(&["check", "bad.rlhf", "--format", "concise"]);
    assert!(ran.out.starts_with("bad.rlhf:20:20: error[E010]: "), "{}", ran.out);

    let ran = scene.rlhf(&["check", "bad.rlhf", "--format", "json"]);
    let lines: Vec<Value> = ran.out.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let diagnostic = lines.iter().find(|diagnostic| diagnostic["level"] == "error").expect("an error");
    assert_eq!(
        (&diagnostic["code"], &diagnostic["line"], &diagnostic["column"]),
        (&"E010".into(), &20.into(), &20.into())
    );
    assert_eq!((&diagnostic["end_line"], &diagnostic["end_column"]), (&20.into(), &22.into()));
    assert_eq!((&diagnostic["file"], &diagnostic["format_version"]), (&"bad.rlhf".into(), &1.into()));
    for key in ["help", "labels", "fix"] {
        assert!(diagnostic.get(key).is_some(), "{key}");
    }
}

#[test]
fn check_reports_invalid_and_unknown_overrides() {
    let scene = Scene::scripted();

    let ran = scene.rlhf(&["check", "sums.rlhf", "batch=0", "--format", "concise"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("E013"), "{}", ran.out);

    let ran = scene.rlhf(&["check", "sums.rlhf", "bach=1", "--format", "concise"]);
    assert!(ran.code == 1 && ran.out.contains("E012"), "{}", ran.out);
}

#[test]
fn check_compares_data_with_its_declaration() {
    let scene = Scene::scripted();
    let refused = |rows: &str, parts: &[&str]| {
        scene.write("sums.jsonl", rows);
        let ran = scene.rlhf(&["check", "sums.rlhf"]);
        assert_eq!(ran.code, 1, "{}", ran.err);
        for part in parts {
            assert!(ran.err.contains(part), "{part} is not in:\n{}", ran.err);
        }
    };

    let good = "{\"question\": \"a\", \"answer\": \"b\"}\n";
    refused(&good.replace("answer", "anwser").repeat(2), &["D301", "no column `answer`", "similar one: `anwser`"]);
    refused(
        &format!("{good}{{\"question\": \"a\", \"answer\": true}}\n"),
        &["D302", "row 2", "`answer` is true or false", "declares `text`"],
    );
    refused(
        &format!("{good}{{\"question\": \"a\" \"answer\": true}}\n"),
        &["sums.jsonl:2", "line 2 of `sums.jsonl` is not a JSON object", "declared here"],
    );
    refused(&format!("\n{good}\n{{\"question\": \"a\", \"answer\": true}}\n"), &["D302", "row 2 (line 4)"]);
    refused("", &["`sums.jsonl` has no rows"]);
    refused(good, &["D314", "cannot fill one batch of 2"]);

    std::fs::rename(scene.path("sums.jsonl"), scene.path("sum.jsonl")).expect("it exists");
    let ran = scene.rlhf(&["check", "sums.rlhf"]);
    assert!(ran.err.contains("no file `sums.jsonl`") && ran.err.contains("sum.jsonl"), "{}", ran.err);
}

#[test]
fn check_accepts_a_byte_order_mark_and_null_only_for_text() {
    let scene = Scene::scripted();
    let good = "{\"question\": \"a\", \"answer\": null}\n";
    scene.write("sums.jsonl", &format!("\u{feff}{}", good.repeat(2)));
    let ran = scene.rlhf(&["check", "sums.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let flagged = PROGRAM.replace("answer: text", "answer: text, sure: bool");
    scene.write("flagged.rlhf", &flagged);
    scene.write("sums.jsonl", &good.replace("null", "null, \"sure\": null").repeat(2));
    let ran = scene.rlhf(&["check", "flagged.rlhf"]);
    assert!(ran.err.contains("`sure` has no value"), "{}", ran.err);
}

#[test]
fn check_reads_256_rows_unless_all_rows_is_given() {
    let scene = Scene::scripted();
    let good = "{\"question\": \"a\", \"answer\": \"b\"}\n";
    scene.write("sums.jsonl", &(good.repeat(256) + "{}\n"));
    assert_eq!(scene.rlhf(&["check", "sums.rlhf"]).code, 0);

    let ran = scene.rlhf(&["check", "sums.rlhf", "--all-rows", "--format", "concise"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("row 257"), "{}", ran.out);
}

#[test]
fn exit_code_is_2_for_usage_errors_and_0_for_help() {
    let scene = Scene::scripted();
    assert_eq!(scene.rlhf(&[]).code, 2);
    assert_eq!(scene.rlhf(&["chek", "sums.rlhf"]).code, 2);
    assert_eq!(scene.rlhf(&["check", "sums.rlhf", "--fromat", "json"]).code, 2);
    assert_eq!(scene.rlhf(&["explain", "E999"]).code, 2);
    assert_eq!(scene.rlhf(&["run", "sums.rlhf", "--iterations", "0"]).code, 2);
    let ran = scene.rlhf(&["run", "sums.rlhf", "--threads", "0"]);
    assert!(ran.code == 2 && ran.err.contains("--threads"), "{}", ran.err);

    assert_eq!(scene.rlhf(&["--help"]).code, 0);
    let ran = scene.rlhf(&["--version"]);
    let commit = rlhf_shipped::commit().unwrap_or("unknown commit".into());
    assert_eq!((ran.code, ran.out), (0, format!("rlhf {} ({commit})\n", env!("CARGO_PKG_VERSION"))));
    assert!(scene.rlhf(&["run", "--help"]).out.contains("--iterations"));
}

#[test]
fn run_help_lists_the_params_of_the_program() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["run", "sums.rlhf", "--help"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    for part in [
        "Sums, by policy gradient.",
        "Usage: rlhf run sums.rlhf",
        "batch  int in 1.. = 2",
        "Prompts per iteration.",
        "--seed <N>",
    ] {
        assert!(ran.out.contains(part), "{part} is not in:\n{}", ran.out);
    }
}

#[test]
fn fmt_rewrites_checks_and_filters() {
    let scene = Scene::scripted();
    let ugly = PROGRAM.replace("param batch: int in 1.. = 2", "param   batch:int in 1..=2");
    scene.write("ugly.rlhf", &ugly);

    let ran = scene.rlhf(&["fmt", "--check", "ugly.rlhf"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("ugly.rlhf"), "{}", ran.out);
    assert_eq!(scene.read("ugly.rlhf"), ugly);

    assert_eq!(scene.rlhf(&["fmt", "ugly.rlhf"]).code, 0);
    let formatted = scene.read("ugly.rlhf");
    assert!(formatted.contains("param batch: int in 1.. = 2"), "{formatted}");
    assert_eq!(scene.rlhf(&["fmt", "--check", "ugly.rlhf"]).code, 0);

    let mut child =
        scene.command(&["fmt", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("rlhf starts");
    let mut input = child.stdin.take().expect("it is piped");
    input.write_all(ugly.as_bytes()).expect("it reads");
    drop(input);
    let ran = rlhf_test_support::ran(child.wait_with_output().expect("it ends"));
    assert_eq!((ran.code, ran.out), (0, formatted));
}

#[test]
fn graph_prints_text_dot_or_svg() {
    let scene = Scene::scripted();

    let ran = scene.rlhf(&["graph", "sums.rlhf"]);
    assert!(ran.code == 0 && ran.out.contains("roll"), "{}{}", ran.out, ran.err);

    let ran = scene.rlhf(&["graph", "sums.rlhf", "--dot"]);
    assert!(ran.out.contains("digraph"), "{}", ran.out);

    let ran = scene.rlhf(&["graph", "sums.rlhf", "--svg", "-o", "g.svg"]);
    assert!(ran.code == 0 && ran.out.is_empty(), "{}", ran.err);
    assert!(scene.exists("g.svg") && scene.read("g.svg").contains("<svg"));
    assert_eq!(scene.rlhf(&["graph", "sums.rlhf", "--svg", "--dot"]).code, 2);
}

#[test]
fn explain_command_prints_the_page_of_a_diagnostic_code() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["explain", "e010"]);
    assert!(scene.rlhf(&["explain", "D301"]).out.contains("missing-column"));
    assert!(ran.code == 0 && ran.out.contains("E010"), "{}{}", ran.out, ran.err);
}

#[test]
fn eval_sends_the_expression_and_prints_the_answer() {
    let scene = Scene::scripted();
    scene.rank(
        r#"test "$1" = eval && cp "$2" job.json
echo '{"event":"value","value":1.5,"grad":[[0.5,0.5],[1.0]]}'"#,
    );

    let words = ["eval", "mean(mean(lp, T) * eps, B)", "--let", "lp[B,T]=[[1, 2], [3]]", "--let", "eps=0.2"];
    let ran = scene.rlhf(&[words.as_slice(), &["--grad", "lp"]].concat());
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(ran.out, "{\"value\":1.5,\"grad\":[[0.5,0.5],[1.0]]}\n");

    let job: Value = serde_json::from_str(&scene.read("job.json")).expect("JSON");
    assert_eq!(job["inputs"], serde_json::json!([[[1, 2], [3]], 0.2]));
    assert_eq!(job["grad"], serde_json::json!([0]));

    scene.rank(r#"echo '{"event":"value","value":[1,2]}'"#);
    let ran = scene.rlhf(&words);
    assert_eq!((ran.code, ran.out.as_str()), (0, "[1,2]\n"));
}

#[test]
fn eval_reports_invalid_expressions_and_inputs() {
    let scene = Scene::scripted();
    scene.rank("exit 3");

    let ran = scene.rlhf(&["eval", "mean(lq)", "--let", "lp=1", "--format", "concise"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("E010"), "{}{}", ran.out, ran.err);

    let ran = scene.rlhf(&["eval", "lp", "--let", "lp[B]=[1,"]);
    assert_eq!(ran.code, 2);

    let ran = scene.rlhf(&["eval", "lp", "--let", "lp=1", "--grad", "lq"]);
    assert!(ran.code == 2 && ran.err.contains("inputs: lp"), "{}", ran.err);

    let ran = scene.rlhf(&["eval", "lp + 1", "--let", "lp=1"]);
    assert!(ran.code == 1 && ran.err.contains("exit code 3"), "{}", ran.err);
}

#[test]
fn check_refuses_options_that_the_checkpoint_cannot_serve() {
    let scene = Scene::scripted();
    let check = |options: &str| {
        let program = PROGRAM.replace("optim:", &format!("{options}optim:"));
        scene.write("sums.rlhf", &program);
        let ran = scene.rlhf(&["check", "sums.rlhf", "--format", "concise"]);
        (ran.code, ran.out + &ran.err)
    };
    let refused = |options: &str, expected: &str| {
        let (code, output) = check(options);
        assert!(code == 1 && output.contains(expected), "{output}");
    };

    assert_eq!(check("balance: 0, ").0, 0);
    refused("balance: -1, ", "`balance` cannot be -1");
    refused("balance: 0.01, ", "`./model` has no experts");
    assert_eq!(check(r#"lora: { rank: 2, targets: ["mlp.up_proj"] }, "#).0, 0);
    refused(r#"lora: { rank: 2, targets: ["c_attn"] }, "#, "no linear layer `c_attn`");

    let config = scene.read("model/config.json");
    scene.write(
        "model/config.json",
        &config
            .replace("LlamaFor", "MixtralFor")
            .replace("\"hidden_size\"", "\"num_key_value_heads\": 4, \"hidden_size\""),
    );
    assert_eq!(check("balance: 0.01, ").0, 0);

    scene.write("model/config.json", &config.replace("CausalLM", "SequenceClassification"));
    refused("", "without a language-model head");
}

#[test]
fn check_refuses_routing_replay_without_experts_or_through_an_engine() {
    let scene = Scene::scripted();
    for (options, expected) in
        [("", "`./model` has no experts"), (r#", engine: vllm("http://server.invalid")"#, "cannot be replayed")]
    {
        scene.write("sums.rlhf", &PROGRAM.replacen(")[", &format!(", replay_routing: true{options})["), 1));
        let ran = scene.rlhf(&["check", "sums.rlhf", "--format", "concise"]);
        let output = ran.out + &ran.err;
        assert!(ran.code == 1 && output.contains(expected), "{output}");
    }
}
