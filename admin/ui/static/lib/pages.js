// The entries of the navigation menu.

/**
 * `key` is the keyboard shortcut, pressed after `g`. `docs` is the related manual page, which
 * defaults to `ui`. On phones, entries with `isSecond` are listed only under "More".
 * @type {{ path: string, name: string, icon: string, key: string, docs?: string, isSecond?: boolean }[]}
 */
export const PAGES = [
  { path: "", name: "Overview", icon: "overview", key: "o" },
  { path: "invocations", name: "Invocations", icon: "invocations", key: "i" },
  { path: "objects", docs: "python/handlers", name: "Objects", icon: "objects", key: "b" },
  { path: "services", docs: "calling", name: "Services", icon: "services", key: "s" },
  { path: "limits", docs: "limits", name: "Limits", icon: "limits", key: "l", isSecond: true },
  { path: "schedules", docs: "schedules", name: "Schedules", icon: "schedules", key: "h", isSecond: true },
  { path: "streams", docs: "streams", name: "Streams", icon: "streams", key: "t", isSecond: true },
  { path: "hooks", docs: "hooks", name: "Hooks", icon: "hooks", key: "k", isSecond: true },
  { path: "sources", docs: "kafka", name: "Sources", icon: "sources", key: "f", isSecond: true },
  { path: "deployments", docs: "python/versioning", name: "Deployments", icon: "deployments", key: "d", isSecond: true },
  { path: "cluster", docs: "nodes", name: "Cluster", icon: "cluster", key: "c", isSecond: true },
  { path: "sql", docs: "sql", name: "SQL", icon: "sql", key: "q", isSecond: true },
  { path: "settings", name: "Settings", icon: "settings", key: "," },
];
