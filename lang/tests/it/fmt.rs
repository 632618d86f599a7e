//! The formatter.

use rlhf_lang::fmt::{format, same_code};

use crate::syntax_dump::*;

/// Formats; checks that a second time changes nothing and that the tree is the same.
fn formatted(text: &str) -> String {
    let once = format(text);
    assert_eq!(once.diagnostics, vec![], "{text}");
    let twice = format(&once.text);
    assert_eq!(twice.text, once.text);
    assert_eq!(items(&once.text), items(text));
    once.text
}

#[test]
fn format_leaves_the_sample_program_unchanged() {
    assert_eq!(format(GRPO).text, GRPO);
}

#[test]
fn format_restores_spaces_and_line_breaks() {
    let squeezed: String = GRPO
        .lines()
        .map(|line| {
            if line.contains("//") {
                format!("{line}\n")
            } else {
                let mut line = line.trim().to_string();
                for mark in ["=", ",", ":", "(", ")", "[", "]", "{", "}", "*"] {
                    line = line.replace(&format!(" {mark}"), mark).replace(&format!("{mark} "), mark);
                }
                line + "\n"
            }
        })
        .collect();
    assert_ne!(squeezed, GRPO);
    assert_eq!(formatted(&squeezed), GRPO);

    let stretched: String = GRPO
        .lines()
        .map(|line| {
            if line.contains("//") {
                format!("{line}\n")
            } else {
                line.replace('(', " (\n   ").replace(',', "\n  , ").replace('=', "\t\t=  ").replace("=  \t\t=", "==")
                    + "\n"
            }
        })
        .collect();
    assert_eq!(formatted(&stretched), GRPO);
}

#[test]
fn format_keeps_comments_and_blank_lines() {
    let text = "
// first


//! module
param a: int=1 // trailing


/// doc
// plain
param b : int = 2


step over d {   // opener

  // leading
  x=1 // one

  // between
  longer = 2


  // last

}
// end";
    insta::assert_snapshot!(formatted(text));
}

#[test]
fn format_breaks_long_calls_per_argument() {
    let text = r#"
model policy = causal(base, optim: adamw(lr: warmup(lr, 5), betas: [0.9, 0.999], weight_decay: 0.01, eps: 1e-8), lora: {rank: 8, alpha: 16})
data d = parquet("data/a-rather-long-name.parquet") { question: text from "The question", answer: text from "The answer" }
fn gae(rewards: float[.., T], values: float[.., T], gamma: float = 0.99, lambda: float = 0.95, end: float[..] = 0) -> float[.., T] = suffix_sum(rewards, T, decay: gamma)
step over d[B: 8] {
  a = f(x)
  advantage = gae(at_last(s, T) - beta * k1(roll.logp, ref), v, gamma, lambda, end: if roll.finished then 0 else v.end)
  log a: one(aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa, bbbbbbbbbbbbbbbbbbbbbbbbbb), b: two(ccccccccccccccccccc, dddddddddddd)
  sum = (aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa + bbbbbbbbbbbbbbbbbbbbbbbbbbbbbb) * (ccccccccccccccccccccccc + dddddddddddddddd)
}
"#;
    insta::assert_snapshot!(formatted(text));
}

#[test]
fn format_breaks_a_call_that_contains_comments() {
    let text = "step over d {
  x = f(a, // first
    // above b
    b,
    c // last
  )
  y = a + // why
    b
  z = g(
    // alone
  )
  w = h(x // inner
    , y)
}
";
    insta::assert_snapshot!(formatted(text));
}

#[test]
fn format_aligns_only_adjacent_bindings() {
    let text = "
param a: int = 1
param longer: int = 2
fn f(x: float) -> float { a = x; longer = a; return -longer }
step over d {
  a = 1
  longer = 2
  next s = 3
  b = 1; longest_ = 2 // one

  c = 1
  // apart
  dd = 2
  ee = 3
  train m { lp = 1
  loss = 2
  minimize loss }
}
place p on cluster(gpus: 2) {
roll on gpus(0,1) {dp:1}
train policy on gpus(0,1) {micro:8}
}
";
    insta::assert_snapshot!(formatted(text));
}

#[test]
fn format_normalizes_spaces_around_punctuation() {
    let text = r#"
use "mine.rlhf"{f,g,}
param a:int in-1..=-2
param b:"x"|"y"="x"
param c:float in..5
fn f(x:float[..,T],g:axis,n:text[]="a")->float[..]=-x^-2+(x)%3
step over d[B:8,],epochs:2{
rows D=B where(std(r,G)>0)and not(x<=1),limit:64
x=if(a)then(b)else(c)
y=a.b.c-(-d)*[ -1,2 ]
z=generate(m,p , temperature:1,)[ G , T:..8 ]
minimize(a-b)
minimize-a
next s={ }
next s={a:1}
}
eval every-2 over d{}
"#;

    insta::assert_snapshot!(formatted(text));
}

#[test]
fn format_keeps_unparsable_pieces_verbatim() {
    let text = "param   a:int=1\nparam   b   int=2 // c\nstep over d {\nx=1\n  y  =  (  2\nz=3\n   foo   bar\n}\n";
    let once = format(text);
    assert_eq!(once.diagnostics.len(), 3);
    assert_eq!(format(&once.text).text, once.text);
    insta::assert_snapshot!(once.text);
}

#[test]
fn format_keeps_an_unclosed_block_verbatim() {
    let text = GRPO.replacen("    log kl: mean(k3(lp, ref))\n  }\n", "    log   kl: 1\n", 1);
    let once = format(&text);
    assert_eq!(once.diagnostics.len(), 1);
    assert_eq!(once.text, text);
}

#[test]
fn format_keeps_empty_texts_empty() {
    for text in ["", "\n", "  \n\n\t"] {
        assert_eq!(format(text).text, "");
    }
    assert_eq!(format("// only").text, "// only\n");
}

#[test]
fn same_code_ignores_comments_and_layout() {
    let plain = "param n: int in 1.. = 4\nfn f(x: float) -> float {\n  y = max(x, n)\n  return y\n}\n";
    let edited = "//! Title.\n\n/// Help.\nparam n:int in 1..=4 // Why.\n\nfn f(\n  x: float, // Input.\n) -> float {\n    \
                  y = max(x,n); return y\n}";
    assert!(same_code(plain, edited));
    assert!(!same_code(plain, &edited.replace("max", "min")));
}

#[test]
fn same_code_compares_the_content_of_strings() {
    let with = |text: &str| format!("param p: text = \"\"\"{text}\"\"\"\n");
    for (a, b) in [("a // b", "a // c"), ("a b", "a  b"), ("a\nb", "a\n\nb")] {
        assert!(!same_code(&with(a), &with(b)), "{a:?} and {b:?}");
    }
}
