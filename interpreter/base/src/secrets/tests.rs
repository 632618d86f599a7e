//! Secrets in the forms in which people write them, and texts that only resemble them.

use rlhf_graph::Const;

use super::*;

fn param(name: &str, ty: &str, value: &str) -> Param {
    Param {
        name: name.into(),
        ty: ty.into(),
        range: None,
        doc: String::new(),
        default: None,
        value: Const::Text(value.into()),
        overridden: true,
        span: Default::default(),
    }
}

#[test]
fn without_credentials_keeps_host_and_path() {
    assert_eq!(without_credentials("https://me:pw@host/run/@a/b?key=1"), "https://host/run/@a/b");
}

#[test]
fn is_secret_tells_credentials_from_settings() {
    for name in [
        "HF_TOKEN",
        "OPENAI_API_KEY",
        "AWS_SECRET_ACCESS_KEY",
        "PGPASSWORD",
        "SSH_AUTH_SOCK",
        "npm_token2",
        "MYSQL_PWD",
    ] {
        assert!(is_secret(name, "hunter"), "{name}");
    }
    for (name, value, expected) in [
        ("PASS_THRESHOLD", "0.9", false),
        ("PASS_MODE", "strict", false),
        ("FIRST_PASS", "1", false),
        ("USE_AUTH", "true", false),
        ("ANSWER_KEY", "solution", false),
        ("STOP_TOKEN", "</answer>", false),
        ("KEY_FILE", "/data/of/the/grader/keys.json", false),
        ("DB_PASSWORD", "1234", true),
        ("DB_PASS", "123456", true),
        ("DB_PASSWORD_PROD", "hunter2", true),
        ("CLIENT_SECRET_PROD", "/abc", true),
        ("KEY_OF_JUDGE", "a8Fk20xQ", true),
        ("ID_TOKEN", "eyJhbGciOiJIUzI1NiJ9.e30.a8Fk20xQ", true),
        ("CREDENTIALS_JSON", r#"{"type": "service_account"}"#, true),
    ] {
        assert_eq!(is_secret(name, value), expected, "{name}");
    }
    for name in ["PATH", "PWD", "MAX_TOKENS", "TOKENIZERS_PARALLELISM", "GIT_AUTHOR_NAME", "HF_ENDPOINT"] {
        assert!(!is_secret(name, "http://localhost/a"), "{name}");
    }
    assert!(is_secret("DATABASE_URL", "postgres://me:pw@localhost/db"));
}

#[test]
fn mask_recognizes_secrets_by_their_surroundings() {
    for (form, secret) in [
        ("postgresql+psycopg://reader:{}@db:5432/tasks", "pw"),
        ("redis://:{}@cache", "p@ss"),
        ("redis://:{}@cache/0", "p@ss/x"),
        ("Server=db;Uid=me;Pwd={};", "hunter2"),
        ("curl -u {} host", "me:hunter2"),
        ("password: \"{}\"", "a\\\"bcd"),
        ("cannot reach `mysql://me:{}@db/x`", "a/b#c"),
        ("amqp://one,amqp://me:{}@two", "wörd"),
        ("https://{}@host/repository.git", "ghp_16C7e42F"),
        ("url: /v1?alt=json&key={} (refused)", "abcdefghij"),
        ("https://store/blob?sv=2&sig={}", "x%2Fyz12345"),
        ("host=db password={} dbname=x", "hunter2"),
        ("jdbc:sqlserver://db;user=me;Password={};x=1", "hunter2"),
        ("./grade --api-key {} --fast", "abcd"),
        ("args: { api_key: \"{}\" }", "two words"),
        ("param judge_token: text = \"{}\"", "sk-12345678"),
        ("db_pass={}", "Summer/2024"),
        ("db_pass={}", "20240917"),
        ("API_KEY_PROD={}", "q7Rt2LmZx/9KdP4vBn/Hs3Ye8Wc"),
        ("password={}", "3.14159265"),
        ("param licence: secret = \"{}\"", "word"),
        ("{'Authorization': 'Bearer {}'}", "sk-12345678"),
    ] {
        assert_eq!(mask(&form.replace("{}", secret)), form.replace("{}", MASK));
    }
}

#[test]
fn mask_keeps_settings_that_resemble_secrets() {
    for text in [
        "http://host:8000/run/@a?v=2 ssh://git@host/x http://[::1]/@b",
        "answer_key=ground_truth stop_token=<|im_end|> max_tokens=12345678 api_key=EMPTY",
        "http(url, token: \"JUDGE_API_KEY\", headers: { \"x-api-key\": \"$KEY\" })",
        "env game(secret: text) param secret: text = \"elephant\"",
        "OpenAI(api_key=os.environ[\"KEY\"], password=password)",
        "answer_key=FinalAnswer2 column_key=FinalAnswer stop_token=END_OF_TURN PWD=/home/me docker -u 1000:1000",
        "pass_rate=0.3333333333 tests_pass=1024/4096 loss_per_token=1.25e-07 key_share=33.33333% token_count=123456789",
        "second_pass_model=org/SmolLM2-135M key_file=Rows-2024.jsonl",
        "the password is wrong: try again",
    ] {
        assert_eq!(mask(text), text);
    }
}

#[test]
fn mask_finds_known_values_in_every_spelling() {
    learn_param("api_key", "Known/value\"0123");
    learn_param("db_password", "7781");
    assert_eq!(mask("Known/value\"0123 Known%2Fvalue%220123 Known/valu... 7781 77812"), "*** *** ***... *** 77812");
    let line = serde_json::json!({ "row": 7781, "text": "\n7781 Known/value\"0123 password=others" }).to_string();
    assert_eq!(mask_known_in_json(&line), "{\"row\":7781,\"text\":\"\\n*** *** password=others\"}\n");
}

#[test]
fn is_same_setting_ignores_only_certain_credentials() {
    learn_param("split_key", "Train-2024");
    learn_param("split_key", "Train-2025");
    let is_same = |name, ty, stored, given| is_same_setting(&param(name, ty, given), stored, given);

    assert!(is_same("api_key", "text", "first", "second"));
    assert!(is_same("licence", "secret", "first", "second"));
    assert!(is_same("db", "text", "x://me:a@db", "x://me:b@db"));
    assert!(!is_same("split_key", "text", "Train-2024", "Train-2025"));
    assert!(!is_same("game_password", "public", "first", "second"));
}

#[test]
fn secret_params_are_masked_whatever_they_look_like() {
    let with_default = Param { default: Some("\"okapi\"".into()), ..param("licence", "secret", "gnu") };
    let url = "https://hooks/T123?v=2";
    learn_declarations(&[with_default, param("hook", "secret", url), param("absent", "secret", "")]);

    assert_eq!(mask("a gnu, an okapi"), "a ***, an ***");
    assert_eq!(without_credentials(url), "***");
}

#[test]
fn integer_param_named_password_stays_masked() {
    learn_declarations(&[Param { value: Const::Int(4711), ..param("db_password", "int", "") }]);
    assert_eq!(mask("db_password=4711"), "db_password=***");
}

#[test]
fn public_params_overrule_guesses_for_their_own_values_only() {
    learn_param("token_agg", "seq-mean");
    learn_declarations(&[
        param("token_agg", r#""token-mean" | "seq-mean""#, "token-mean"),
        param("login", r#""bearer" | "password""#, "bearer"),
        param("game_password", "public", "Open sesame"),
        Param { value: Const::Int(1), ..param("token_budget", "int", "") },
    ]);

    for text in [
        r#"param token_agg: "token-mean" | "seq-mean""#,
        r#"param login: "bearer" | "password" = "bearer""#,
        r#"average(token_mode: "seq-mean")"#,
        "out/token_agg=seq-mean/token_budget=1024/game_password=Open_sesame/seed-0",
        "token_agg=seq-mean: token_budget=100000000 game_password=Open sesame",
    ] {
        assert_eq!(mask(text), text);
    }
    assert_eq!(mask("token_agg=sk-87654321 x://me:seq-mean@db"), "token_agg=*** x://me:***@db");

    learn_declarations(&[param("game_password", "text", "Open")]);
    assert_eq!(mask("game_password=Open"), "game_password=***");
}

#[test]
fn checkpoint_and_path_params_are_public() {
    for (name, ty, value) in [("draft_pass", "checkpoint", "Draft-v21"), ("exam_key", "path", "Exam-2031")] {
        learn_declarations(&[param(name, ty, value)]);
        learn_param(name, value);
        assert_eq!(mask(&format!("{name}={value}")), format!("{name}={value}"));
    }
}

#[test]
fn public_params_do_not_reveal_a_declared_secret() {
    learn_declarations(&[param("pin", "secret", "Shared-4711"), param("label", "public", "Shared-4711")]);
    assert_eq!(mask("label=Shared-4711"), "label=***");
}

#[test]
fn learn_sealed_choices_makes_an_old_program_compare_equal() {
    let params = [param("token_norm", r#""per-token" | "per-group""#, "per-token")];
    let stored = r#"param token_norm: "~sealed~AAAA~" | "per-group""#;
    learn_declarations(&params);
    learn_sealed_choices(&params, stored);

    assert_eq!(mask(stored), mask(r#"param token_norm: "per-token" | "per-group""#));
}

#[test]
fn secret_debug_shows_no_value() {
    assert_eq!(format!("{:?}", Some(Secret::new("hunter2"))), "Some(***)");
}

#[test]
fn secret_with_a_suffix_in_its_name_may_look_like_a_count_or_a_path() {
    for value in ["8374659201837465", "Summer/2024", "Hunter2024.xyz"] {
        assert!(super::recognize::is_secret_value("api_key_prod", value), "{value}");
        assert!(!super::recognize::is_secret_value("first_pass_model", value), "{value}");
    }
}
