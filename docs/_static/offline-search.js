// Sphinx's search fetches each result's page to show an excerpt, and browsers forbid that under file://.
// On the search page, answer those requests from PAGE_BODIES, which conf.py writes.
window.fetch = async (url) => new Response(`<div role="main">${PAGE_BODIES[url.replace(/^\.\//, "")]}</div>`);
