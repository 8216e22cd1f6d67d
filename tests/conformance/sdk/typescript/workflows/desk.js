'use strict';

// The Nexus service definition, shared by callers and handlers.

const { operation, service } = require('nexus-rpc');

const OPERATIONS = ['echo', 'reject', 'stumble', 'double', 'breaks', 'endless'];

const desk = service('Desk', Object.fromEntries(OPERATIONS.map((name) => [name, operation()])));

module.exports = { desk };
