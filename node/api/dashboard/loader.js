// Loads the dashboard. Browsers never retry a failed module request, and abort requests when a network interface changes.

import("./app.js").catch(() => setTimeout(() => location.reload(), 2000));
