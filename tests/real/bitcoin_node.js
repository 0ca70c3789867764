// A Bitcoin regtest node in memory, with a wallet and without peers: node bitcoin_node.js PORT PASSWORD
// bcoin validates, mines and funds. The wrappers give five calls the form that Bitcoin Core's RPC reference describes.
require.cache[require.resolve('leveldown')] = {loaded: true, exports: {}};  // not compiled, and unused in memory
const {FullNode, MTX, TX, wallet} = require('bcoin').set('regtest');
const {RPCError} = require('bweb');

async function main(port, apiKey) {
  const node = new FullNode({
    network: 'regtest', memory: true, workers: false, listen: false, upnp: false, indexTX: true,
    httpHost: '0.0.0.0', httpPort: port, walletHttpPort: port + 1, apiKey, env: false, argv: false, config: false,
  });
  const plugin = node.use(wallet.plugin);
  node.on('error', error => console.error(error));
  await node.open();  // node.connect() is never called
  const rpc = node.rpc;
  rpc.mount(plugin.rpc);
  const replace = (name, call) => { delete rpc.calls[name]; rpc.add(name, call); };

  replace('getblock', ([hash, verbosity]) => rpc.getBlock([hash, verbosity > 0, verbosity > 1]));
  // bcoin cannot serialise a transaction without inputs, so one stands in until it is funded.
  replace('createrawtransaction', ([, outputs]) => rpc.createRawTransaction([[{txid: '1'.repeat(64), vout: 0}], outputs]));
  replace('fundrawtransaction', async ([hex]) => {
    while (plugin.wdb.state.height !== node.chain.height) await new Promise(done => setTimeout(done, 10));
    const tx = MTX.fromRaw(hex, 'hex');
    tx.inputs = [];
    await plugin.rpc.wallet.fund(tx, {rate: 40000});
    return {hex: tx.toRaw().toString('hex'), fee: tx.getFee() / 1e8};
  });
  replace('signrawtransactionwithwallet', async ([hex]) => {
    const tx = MTX.fromRaw(hex, 'hex');
    tx.view = await plugin.rpc.wallet.getCoinView(tx);
    await plugin.rpc.wallet.sign(tx);
    return {hex: tx.toRaw().toString('hex'), complete: tx.isSigned()};
  });
  replace('sendrawtransaction', async ([hex]) => {
    const tx = TX.fromRaw(hex, 'hex');
    try {
      if (await node.mempool.addTX(tx)) throw new Error('missing inputs');
      await plugin.wdb.addTX(tx);
    } catch (error) {
      if (await node.chain.hasTX(tx.hash('hex'))) throw new RPCError(-27, 'already in the chain');
      if (!node.mempool.hasEntry(tx.hash('hex'))) throw new RPCError(-26, error.message);
    }
    return tx.txid();
  });
  console.log('ready');
}

main(Number(process.argv[2]), process.argv[3]).catch(error => { console.error(error); process.exit(1); });
