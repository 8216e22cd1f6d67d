'use strict';

// The entry point of the workflow bundle. The exported names are the workflow types.

module.exports = {
  ...require('./cancellation'),
  ...require('./candidate'),
  ...require('./chains'),
  ...require('./children'),
  ...require('./deployments'),
  ...require('./determinism'),
  ...require('./failures'),
  ...require('./hello'),
  ...require('./local_activities'),
  ...require('./messages'),
  ...require('./nexus'),
  ...require('./retries'),
  ...require('./timers'),
  ...require('./updates'),
  ...require('./visibility'),
  ...require('./workers'),
};
