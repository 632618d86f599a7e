// Highlights `rlhf` blocks by the editors' TextMate grammar, which setup/book.py provides as RLHF_GRAMMAR.
// mdBook's highlight.js cannot colour the groups of a match separately, so only its CSS classes are used.
"use strict";

(() => {
  // A scope gets the class of the first prefix that it has.
  const CLASSES = [
    ["comment", "hljs-comment"],
    ["string", "hljs-string"],
    ["constant", "hljs-number"],
    ["keyword.control", "hljs-keyword"],
    ["keyword.declaration", "hljs-keyword"],
    ["keyword.operator.word", "hljs-keyword"],
    ["entity.name.type.axis", "hljs-variable"],
    ["entity.name.function", "hljs-title"],
    ["support.type", "hljs-type"],
    ["support", "hljs-title"],
  ];

  /** Flattens a rule of the grammar into the rules that match tokens, in order of precedence. */
  function tokenRules(rule) {
    if (rule.include) return tokenRules(RLHF_GRAMMAR.repository[rule.include.slice(1)]);
    // The contents of brackets are ordinary code.
    if (rule.name?.startsWith("meta.")) return [];
    if (!rule.match && !rule.begin) return rule.patterns.flatMap(tokenRules);

    // A rule with a beginning and an end is a string, in which a backslash escapes the next character.
    const pattern = rule.match ?? String.raw`${rule.begin}(?:\\[^]|[^\\])*?(?:${rule.end})`;
    return [{ regex: new RegExp(pattern, "dmy"), captures: rule.captures ?? { 0: rule } }];
  }

  const RULES = tokenRules(RLHF_GRAMMAR);

  /** Yields the scope and the range of each token. */
  function* tokens(text) {
    for (let position = 0; position < text.length; ) {
      let length = 1;
      for (const { regex, captures } of RULES) {
        regex.lastIndex = position;
        const match = regex.exec(text);
        if (!match?.[0]) continue;

        for (const [group, { name }] of Object.entries(captures)) {
          if (match[group]) yield [name, ...match.indices[group]];
        }
        length = match[0].length;
        break;
      }
      position += length;
    }
  }

  function highlight(block) {
    const text = block.textContent;
    block.replaceChildren();

    let written = 0;
    for (const [scope, start, end] of tokens(text)) {
      const className = CLASSES.find(([prefix]) => scope.startsWith(prefix))?.[1];
      if (!className) continue;

      const span = Object.assign(document.createElement("span"), { className, textContent: text.slice(start, end) });
      block.append(text.slice(written, start), span);
      written = end;
    }
    block.append(text.slice(written));
  }

  document.querySelectorAll("code.language-rlhf").forEach(highlight);
})();
