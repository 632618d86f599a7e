//! Secrets in the forms in which people write them, and texts that only resemble them.

use super::*;

#[test]
fn an_address_keeps_its_host_and_its_path() {
    assert_eq!(without_credentials("https://me:pw@host/run/@a/b?key=1"), "https://host/run/@a/b");
}

#[test]
fn secrets_are_told_from_settings() {
    for name in [
        "HF_TOKEN",
        "OPENAI_API_KEY",
        "AWS_SECRET_ACCESS_KEY",
        "PGPASSWORD",
        "SSH_AUTH_SOCK",
        "npm_token2",
        "MYSQL_PWD",
    ] {
        assert!(is_secret(name, "x"), "{name}");
    }
    for name in ["PATH", "PWD", "MAX_TOKENS", "TOKENIZERS_PARALLELISM", "GIT_AUTHOR_NAME", "HF_ENDPOINT"] {
        assert!(!is_secret(name, "http://localhost/a"), "{name}");
    }
    assert!(is_secret("DATABASE_URL", "postgres://me:pw@localhost/db"));
}

#[test]
fn a_secret_is_recognized_by_its_surroundings() {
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
        ("{'Authorization': 'Bearer {}'}", "sk-12345678"),
    ] {
        assert_eq!(mask(&form.replace("{}", secret)), form.replace("{}", MASK));
    }
}

#[test]
fn settings_that_resemble_secrets_stay() {
    for text in [
        "http://host:8000/run/@a?v=2 ssh://git@host/x http://[::1]/@b",
        "answer_key=ground_truth stop_token=<|im_end|> max_tokens=12345678 api_key=EMPTY",
        "http(url, token: \"JUDGE_API_KEY\", headers: { \"x-api-key\": \"$KEY\" })",
        "env game(secret: text) param secret: text = \"elephant\"",
        "OpenAI(api_key=os.environ[\"KEY\"], password=password)",
        "answer_key=FinalAnswer2 column_key=FinalAnswer stop_token=END_OF_TURN PWD=/home/me docker -u 1000:1000",
        "the password is wrong: try again",
    ] {
        assert_eq!(mask(text), text);
    }
}

#[test]
fn a_known_value_is_found_however_a_message_spells_it() {
    learn_param("api_key", "Known/value\"0123");
    learn_param("db_password", "7781");
    assert_eq!(mask("Known/value\"0123 Known%2Fvalue%220123 Known/valu... 7781 77812"), "*** *** ***... *** 77812");
    let line = serde_json::json!({ "row": 7781, "text": "\n7781 Known/value\"0123 password=others" }).to_string();
    assert_eq!(mask_known_in_json(&line), "{\"row\":7781,\"text\":\"\\n*** *** password=others\"}\n");
}

#[test]
fn only_what_is_surely_a_credential_may_change_in_a_run() {
    learn_param("split_key", "Train-2024");
    learn_param("split_key", "Train-2025");
    assert!(!is_same_setting("split_key", "Train-2024", "Train-2025"));
    assert!(is_same_setting("api_key", "first", "second") && is_same_setting("db", "x://me:a@db", "x://me:b@db"));
}
