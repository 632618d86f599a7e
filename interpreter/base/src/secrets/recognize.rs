//! Recognition of secrets by their surroundings: the name that they are given, or their place in a URL.

use std::ops::Range;

use url::Url;

use super::public;

/// Word suffixes in the names of secrets: `HF_TOKEN`, `PGPASSWORD`; not `MAX_TOKENS`.
const ENDINGS: [&str; 9] =
    ["TOKEN", "SECRET", "SECRETS", "PASSWORD", "PASSWD", "PASSPHRASE", "APIKEY", "CREDENTIAL", "CREDENTIALS"];
/// Whole words in the names of secrets.
const WORDS: [&str; 10] = ["KEY", "KEYS", "PASS", "AUTH", "AUTHORIZATION", "PAT", "JWT", "COOKIE", "DSN", "WEBHOOK"];

/// Name suffixes, without separators, that always denote a secret, unlike `key`, `token` and `secret`.
const UNAMBIGUOUS_SUFFIXES: [&str; 10] = [
    "PASSWORD",
    "PASSWD",
    "PASSPHRASE",
    "APIKEY",
    "APITOKEN",
    "ACCESSTOKEN",
    "AUTHTOKEN",
    "ACCESSKEY",
    "SECRETKEY",
    "CLIENTSECRET",
];

/// Words after which `key` or `token` names a column, a metric or a part of a text.
const QUALIFIERS: &str = "ANSWER PROMPT QUESTION RESPONSE INPUT OUTPUT TEXT LABEL TARGET SOLUTION REWARD SCORE METRIC SORT GROUP \
    CACHE DATA ID STOP START END EOS BOS PAD SEP STEP THINK SPECIAL";

/// Values that stand for no secret.
const PLACEHOLDERS: [&str; 9] = ["none", "null", "empty", "true", "false", "dummy", "unused", "password", "postgres"];

/// The beginning of the key of an agent's episode, which `episode_keys.py` makes. Hexadecimal digits follow.
const EPISODE_KEY_PREFIX: &str = "sk-rlhf-";

/// The length from which a text is unlikely to occur by chance.
pub(super) const MIN_KEY_BYTES: usize = 8;

/// Whether an environment variable holds a secret: it has credentials in a URL, or the name of a secret and a value that
/// is no plain setting, as that of `PASS_THRESHOLD=0.9` is.
pub fn is_secret(name: &str, value: &str) -> bool {
    let mut urls = value.split_whitespace().flat_map(Url::parse);
    is_secret_name(name) && !is_setting(name, value)
        || urls.any(|url| url.password().is_some() || !url.username().is_empty())
}

/// Whether a variable with the name of a secret has a harmless value. No type can declare a variable secret, so this also
/// suspects values that would pass in a param: the weak password in `DB_PASS=hunter`, and long texts such as certificates.
fn is_setting(name: &str, value: &str) -> bool {
    const MAX_SETTING_BYTES: usize = 20;
    const MIN_PIN_DIGITS: usize = 6;
    if is_secret_value(name, value) || name == "SSH_AUTH_SOCK" {
        return false;
    }

    let is_path = value.starts_with(['/', '.', '~']) || is_relative_path(value);
    let may_be_weak_secret = (ends_in_secret_word(name) || has_unambiguous_part(name)) && !is_qualified(name);
    let may_be_pin = may_be_weak_secret && value.len() >= MIN_PIN_DIGITS && value.parse::<u64>().is_ok();
    value.is_empty()
        || is_placeholder(value)
        || value.parse::<f64>().is_ok() && !may_be_pin
        || !may_be_weak_secret && (is_path || value.len() <= MAX_SETTING_BYTES)
}

pub(super) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    words.any(|word| WORDS.contains(&word) || ENDINGS.iter().any(|ending| word.ends_with(ending)))
        || ["_PWD", "CONNECTION_STRING"].iter().any(|ending| name.ends_with(ending))
}

/// Whether the whole value of a param, an argument or a field is a secret.
pub(super) fn is_secret_value(name: &str, value: &str) -> bool {
    if is_unambiguous(name) {
        return value.len() >= 4
            && !(name.eq_ignore_ascii_case("pwd") && value.starts_with('/'))
            && !is_placeholder(value);
    }

    if !is_secret_name(name) || is_qualified(name) {
        return false;
    }

    // The last word of `token_count` or `first_pass_model` says what it holds. That of `API_KEY_PROD` does not, so the
    // value decides.
    let is_other_noun = !has_unambiguous_part(name)
        && !ends_in_secret_word(name)
        && (value.parse::<i64>().is_ok() || is_relative_path(value));
    looks_like_a_key(value) && !is_fraction(value) && !is_other_noun
}

/// Whether a name is like `DB_PASSWORD_PROD`, whose earlier words denote a secret.
fn has_unambiguous_part(name: &str) -> bool {
    name.match_indices(['_', '-']).any(|(end, _)| is_unambiguous(&name[..end]))
        || name.to_ascii_uppercase().contains("SECRET")
}

/// Whether a name is like `answer_key` and `eos_token`, which denote no secret.
fn is_qualified(name: &str) -> bool {
    let second_last_word = name.rsplit(['_', '-']).nth(1);
    second_last_word.is_some_and(|word| QUALIFIERS.split(' ').any(|known| known.eq_ignore_ascii_case(word)))
}

fn ends_in_secret_word(name: &str) -> bool {
    name.rsplit(|c: char| !c.is_ascii_alphabetic()).find(|word| !word.is_empty()).is_some_and(is_secret_name)
}

/// Whether a text is a measurement such as `0.3333333`, `1.25e-07`, `1024/4096` or `33.33333%`.
fn is_fraction(value: &str) -> bool {
    let number = value.trim_end_matches(|c: char| c.is_ascii_punctuation());
    number.contains(['.', '/']) && number.split('/').all(|part| part.parse::<f64>().is_ok())
}

/// Whether a text is a path made of words, such as `org/SmolLM2-135M` or `Rows-2024.jsonl`. A key in Base64 may have a
/// slash too, but it keeps alternating between capitals, small letters and digits.
fn is_relative_path(value: &str) -> bool {
    const MAX_RUNS_IN_WORD: usize = 5;
    let class = |byte: &u8| (byte.is_ascii_uppercase(), byte.is_ascii_digit());
    let is_word = |word: &str| {
        word.chars().all(char::is_alphanumeric)
            && word.as_bytes().chunk_by(|a, b| class(a) == class(b)).count() <= MAX_RUNS_IN_WORD
    };

    let has_extension =
        value.rsplit_once('.').is_some_and(|(_, end)| !end.is_empty() && end.chars().all(char::is_lowercase));
    (value.contains('/') || has_extension) && value.split(['/', '.', '-', '_']).all(is_word)
}

/// Whether a name denotes a secret, whatever its value looks like.
pub(super) fn is_unambiguous(name: &str) -> bool {
    let letters = name.to_ascii_uppercase().replace(['_', '-'], "");
    let is_abbreviation = matches!(name.rsplit(['_', '-']).next(), Some("pw" | "pwd" | "Pwd" | "PWD"));
    is_abbreviation || UNAMBIGUOUS_SUFFIXES.iter().any(|ending| letters.ends_with(ending))
}

pub(super) fn is_placeholder(value: &str) -> bool {
    PLACEHOLDERS.iter().any(|word| value.eq_ignore_ascii_case(word))
}

/// Whether a text is neither a word, a column's name, a special token, a path nor a variable.
pub(super) fn looks_like_a_key(value: &str) -> bool {
    let is_capitalized_words = value.len() < 20
        && value.split(char::is_uppercase).skip(1).all(|word| word.len() > 1)
        && value.chars().all(char::is_alphabetic);
    !is_capitalized_words
        && value.len() >= MIN_KEY_BYTES
        && !value.starts_with(['/', '.', '~', '$', '<', '[', '{'])
        && !value.contains(char::is_whitespace)
        && !value.chars().all(|c| c.is_ascii_lowercase() || "_.".contains(c))
}

/// The byte ranges of the secrets in a text, in no particular order: credentials in URLs, values that follow a name
/// such as `api_key`, and the keys of agents' episodes.
pub(super) fn find(text: &str) -> Vec<Range<usize>> {
    let credentials = urls(text).filter_map(|url| {
        let credential = url_credential(&text[url.clone()])?;
        Some(url.start + credential.start..url.start + credential.end)
    });

    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    let named_values = text.match_indices(['=', ':', ' ']).filter_map(|(separator, _)| {
        let before = text[..separator].strip_suffix(['"', '\'']).unwrap_or(&text[..separator]);
        let (before, name) = before.split_at(before.trim_end_matches(is_in_name).len());
        let value = named_value(before, name, head(&text[separator..]))?;
        Some(separator + value.start..separator + value.end)
    });

    let episode_keys = text.match_indices(EPISODE_KEY_PREFIX).filter_map(|(start, prefix)| {
        let digits = text[start + prefix.len()..].bytes().take_while(u8::is_ascii_hexdigit).count();
        (digits >= MIN_KEY_BYTES).then_some(start..start + prefix.len() + digits)
    });

    credentials.chain(named_values).chain(episode_keys).filter(|range| !range.is_empty()).collect()
}

/// The byte range of the credential in a URL, given without its scheme. In `user:password@host` it is the password. If
/// the user name itself looks like a token, it is everything before the `@`.
fn url_credential(url: &str) -> Option<Range<usize>> {
    let user = user_info(url)?;
    let is_token = |name: &str| name.len() >= 2 * MIN_KEY_BYTES || name == user && looks_like_a_key(name);
    match user.split_once(':') {
        Some((name, _)) if !is_token(name) => Some(name.len() + 1..user.len()),
        None if !is_token(user) => None,
        _ => Some(0..user.len()),
    }
}

/// The byte ranges of a text's URLs, each from after its `://`.
pub(super) fn urls(text: &str) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    text.match_indices("://").filter_map(move |(at, mark)| {
        let start = at + mark.len();
        let rest = head(&text[start..]);
        let is_within_previous_url = at < end;
        if is_within_previous_url {
            return None;
        }

        end = start + rest.find(|c: char| c.is_whitespace() || "\"`".contains(c)).unwrap_or(rest.len());
        // Further URLs may follow in a list.
        if let Some(next) = text[start..end].find("://") {
            end = start + text[start..start + next].trim_end_matches(char::is_alphanumeric).len();
        }
        Some(start..end)
    })
}

/// The part of a URL before its `@`. People leave `/`, `#` and `@` in passwords unescaped.
pub(super) fn user_info(url: &str) -> Option<&str> {
    let authority = url.split(['/', '?', '#']).next()?;
    // In `user:pa/ss@host`, the authority seems to be `user:pa`. An invalid port shows that it was cut off within a
    // password.
    let is_truncated = !authority.contains('@')
        && authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err() && !port.ends_with(']'));

    // A later `@` ends a password unless it begins a part of the path, or is in the query.
    let later = url.rsplit_once('@').filter(|(before, _)| {
        is_truncated
            || authority.contains(':') && authority.contains('@') && !before.ends_with('/') && !before.contains('?')
    });
    Some(later.or(authority.rsplit_once('@'))?.0)
}

/// The secret in `rest` of `name=VALUE`, `name: "VALUE"`, `param name: text = "VALUE"`, `--name VALUE` or `Bearer VALUE`.
///
/// `before` is the text before the name, and `rest` begins at the separator after it. The returned range is relative to
/// `rest`.
fn named_value(before: &str, name: &str, rest: &str) -> Option<Range<usize>> {
    let is_in_query = before.ends_with(['?', '&']) && rest.starts_with('=');
    let is_bearer = name == "Bearer";
    let is_key =
        is_bearer || is_in_query && ["sig", "signature", "code"].iter().any(|end| name.to_lowercase().ends_with(end));
    let is_login = matches!(name, "-u" | "--user");
    if !is_key && !is_login && !is_secret_name(name) && !is_unambiguous(name) {
        return None;
    }

    let assigned = rest.strip_prefix(": text").unwrap_or(rest).trim_start_matches(' ').strip_prefix(['=', ':']);
    let is_flag = is_bearer || is_login || name.starts_with("--");
    let after = if is_flag { assigned.unwrap_or(rest) } else { assigned? };
    let after = after.trim_start_matches(' ');
    let (is_quoted, value) = match after.chars().next()? {
        quote @ ('"' | '\'') if !is_in_query => (true, quoted(&after[1..], quote)),
        _ if is_flag || rest.strip_prefix('=') == Some(after) => {
            (false, after.split(|c: char| c.is_whitespace() || "&#;,\"'`\\)".contains(c)).next()?)
        }
        _ => return None,
    };
    let start = rest.len() - after.len() + usize::from(is_quoted);
    let range = start..start + value.len();

    // In `param licence: secret = "VALUE"` the type stands where a name would. This also covers a program that does not parse.
    if name == "secret" && is_quoted && before.trim_end_matches(' ').ends_with(':') {
        return Some(range);
    }

    // `token: "JUDGE_KEY"` names an environment variable, and so does `$KEY`.
    let is_upper_case = value.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
    let is_variable = name.ends_with("token") && is_quoted && is_upper_case || value.starts_with(['$', '{']);
    // Tracebacks quote code, such as `password=password`.
    let is_code = !is_quoted && (value == name || value.contains(['(', '[']));
    if is_variable || is_code {
        return None;
    }

    let is_secret = is_login && has_password(value)
        || is_in_query && value.len() >= MIN_KEY_BYTES
        || is_key && is_secret_value("key", value)
        || !is_key && is_secret_value(name, value) && !public::contains(name, value);
    is_secret.then_some(range)
}

/// Whether the value of `--user` is curl's `name:password`, rather than docker's `1000:1000`.
fn has_password(login: &str) -> bool {
    login.split_once(':').is_some_and(|(_, password)| {
        password.len() >= 4 && !password.starts_with(['/', '$']) && password.parse::<u32>().is_err()
    })
}

/// The contents of a string up to its closing quote.
fn quoted(text: &str, quote: char) -> &str {
    let mut is_escaped = false;
    let is_end = |c: char| {
        let was_escaped = is_escaped;
        is_escaped = c == '\\' && !was_escaped;
        c == '\n' || c == quote && !was_escaped
    };
    &text[..text.find(is_end).unwrap_or(text.len())]
}

/// The part of a text in which one value is looked for, so that a search takes linear time.
fn head(text: &str) -> &str {
    const MAX_VALUE_BYTES: usize = 2048;
    (0..=MAX_VALUE_BYTES.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}
