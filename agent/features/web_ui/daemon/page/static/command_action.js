// Actions that run commands of the command line. Their dialogs show those commands, and one list makes both.

/** @typedef {[command: string, names: string[], options?: Record<string, string | boolean | string[]>]} Order */

const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`);

function optionWords(name, value) {
  if (!value) return []; // the site leaves these out too
  if (value === true) return [`--${name}`];
  return value.startsWith("-") ? [`--${name}=${value}`] : [`--${name}`, value];
}

/**
 * The command for a POSIX shell.
 * @param {Order} order
 */
export function commandLine([command, names, options = {}]) {
  const given = Object.entries(options).flatMap(([name, values]) => [values].flat().flatMap((value) => optionWords(name, value)));
  return ["atoll", command, ...[...names, ...given].map(quote)].join(" ");
}

/** Names as a person types them, with commas or blanks, in the form that commands take. */
export const commaList = (text) => text.split(/[\s,]+/).filter(Boolean).join(",");

/**
 * An action for `openAction` that runs `orders(values)` one after the other.
 * If it has `showSecret(secret, values)`, what the last command prints goes there instead of into the log.
 * @param {Site} site
 * @param {{orders: (values: Record<string, any>) => Order[], [other: string]: any}} action
 */
export const commandAction = (site, { orders, showSecret, ...action }) => ({
  ...action,
  equals: (values) => orders(values).map(commandLine).join("\n"),
  async run(values, progress) {
    const all = orders(values);
    let secret = "";
    for (const order of all) {
      const [command, names, options = {}] = order;
      const print = showSecret && order === all.at(-1) ? (text) => (secret += text) : progress.print;
      await site.run(command, names, options, { ...progress, print });
    }
    return showSecret?.(secret.trim(), values);
  },
});

/**
 * What a person must know before trying a change; empty if the site's own key signs for them.
 * @param {Site} site
 */
export function signingAdvice(site) {
  if (!site.isAdmin()) return "You may only read. To make changes, sign in with an admin's key file, or run atoll ui at a site that has an admin key.";
  return site.signsHere() ? "" : "Changes need your admin key file, which stays in this browser. Each dialog also shows a command that you can run where the key is.";
}
