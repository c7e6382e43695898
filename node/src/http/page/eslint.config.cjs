// tsc knows the browser's names, and reports undefined ones.
module.exports = [require("@eslint/js").configs.recommended, { rules: { "no-undef": "off" } }];
