// The address of each view, which is the fragment of the URL: `#/VIEW/NAME?OPTION=VALUE`.

import { fromUrl, toUrl } from "./bytes.js";

/** @import { Bytes } from "./bytes.js" */

/**
 * @typedef {object} Route
 * @property {string} view
 * @property {Bytes} name The lock or key; empty in a list.
 * @property {Record<string, string | undefined>} options
 */

/** @returns {Route} */
export function currentRoute() {
  const [, view, name, query] = /^#?\/?([^/?]*)\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  const options = Object.fromEntries(new URLSearchParams(query));
  return { view: view || "locks", name: fromUrl(name ?? ""), options };
}

/**
 * @param {string} view
 * @param {Bytes} name
 * @param {Route["options"]} options Empty ones are left out.
 */
export function address(view, name = "", options = {}) {
  const query = new URLSearchParams();
  for (const [option, value] of Object.entries(options)) {
    if (value) query.set(option, value);
  }
  return `#/${view}${name && `/${toUrl(name)}`}${query.size ? `?${query}` : ""}`;
}

/**
 * The address of `route` with some other options.
 * @param {Route} route
 * @param {Route["options"]} options
 */
export function changed(route, options) {
  return address(route.view, route.name, { ...route.options, ...options });
}
