// The rules with which .ci/lint-scripts checks JavaScript. This is a CommonJS file, because only
// `require` finds the installed packages through NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  {
    // Any file that is passed, including a script without an extension.
    files: [() => true],
    rules: js.configs.recommended.rules,
    languageOptions: { globals: { ...globals.browser, ...globals.node } },
  },
];
