import js from '@eslint/js';
import globals from 'globals';

const DASHBOARD = 'server/telemetry/src/http/dashboard/**';

export default [
  js.configs.recommended,
  {
    rules: {
      eqeqeq: 'error',
      'max-lines': ['error', 650],
      'no-eval': 'error',
      'no-implied-eval': 'error',
      'no-var': 'error',
      'prefer-const': 'error',
    },
  },
  { ignores: [DASHBOARD], languageOptions: { globals: globals.node } },
  {
    // The dashboard's files are concatenated into one script. tsc checks the names that they share.
    files: [`${DASHBOARD}/*.js`],
    languageOptions: { sourceType: 'script', globals: globals.browser },
    rules: {
      'max-lines-per-function': ['error', 70],
      'no-undef': 'off',
      'no-unused-vars': ['error', { vars: 'local' }],
    },
  },
];
