// ESLint's recommended rules, for scripts that run in Node.js or in a browser.
// .ci/lint-scripts points NODE_PATH at the installed tools.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  {
    languageOptions: {
      globals: { ...globals.node, ...globals.browser },
    },
  },
];
