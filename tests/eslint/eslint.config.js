import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { ignores: ["tests/node_clients/**", "tests/libraries/**"], languageOptions: { globals: globals.browser } },
  { files: ["tests/node_clients/**/*.js", "tests/libraries/**/*.js"], languageOptions: { globals: globals.nodeBuiltin } },
  {
    rules: {
      eqeqeq: "error",
      "no-shadow": "error",
      "prefer-const": "error",
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property, message: "Insert text nodes." })),
      ],
    },
  },
];
